package main

import (
	"fmt"
	"os"
	"path/filepath"

	"kvd/internal/authority"
	"kvd/internal/config"
)

const (
	retentionOption  = "auto-compaction-retention"
	modeOption       = "auto-compaction-mode"
	offeredRetention = "1h"
)

// checkRetention refuses a value that the member would.
func checkRetention(value string) error {
	if value == "" {
		return nil
	}
	if _, err := config.LoadForTools([]string{"--config-file=" + os.DevNull, "--" + retentionOption + "=" + value}, nil, os.ReadFile); err != nil {
		return fmt.Errorf("--%s: %q is no time for which old revisions can be kept: want one such as 1h or 30m", retentionOption, value)
	}
	return nil
}

// offerCompaction asks a person who founds an empty cluster whether it is to compact by itself. It is never
// turned on unasked: programs may count on old revisions, or compact by themselves, as Kubernetes does.
func offerCompaction(h *clusterHost) {
	if !attended(h.tool, h.options) || h.member != 0 || h.configured() || h.options.retention != "" || h.config.Given(retentionOption) || h.config.Given(modeOption) {
		return
	}
	h.say("Each write leaves an old revision, and the database fills up unless somebody\nremoves them.")
	answer, answered := prompt(h.tool.in, h.tool.out, "Shall the members remove those that are older than an hour? [Y/n]")
	if answered && (answer == "" || isYes(answer)) {
		h.options.retention = offeredRetention
		h.lines = append(h.lines, config.Lines([]config.Setting{{Name: retentionOption, Value: offeredRetention}})...)
	}
}

// inheritCompaction adds to the lines of a new member what its cluster says of compaction, unless its own
// configuration has a word on that. Nothing else is taken from the answer.
func inheritCompaction(h *clusterHost, shared map[string]string) (inherited bool) {
	if shared[retentionOption] == "" || h.configured() || h.config.Given(retentionOption) || h.config.Given(modeOption) {
		return false
	}
	settings := []config.Setting{{Name: retentionOption, Value: shared[retentionOption]}}
	if mode := shared[modeOption]; mode != "" && mode != h.config.Compaction.Mode {
		settings = append(settings, config.Setting{Name: modeOption, Value: mode})
	}
	h.lines = append(h.lines, config.Lines(settings)...)
	return true
}

// shareCompaction lets hosts that join by this one take over its settings of compaction.
func shareCompaction(h *clusterHost) error {
	return h.files.Write(filepath.Join(authority.TLSDirectory, authority.SharedFile),
		[]byte("Hosts that join take over this member's "+retentionOption+" and "+modeOption+".\n"))
}
