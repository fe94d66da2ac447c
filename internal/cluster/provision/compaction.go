package provision

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/config"
)

const (
	// RetentionOption is the name of both the daemon option and the flag of "kvd cluster create".
	RetentionOption  = "auto-compaction-retention"
	modeOption       = "auto-compaction-mode"
	offeredRetention = "1h"
)

// checkRetention rejects a retention value that the member would reject at startup.
func checkRetention(value string) error {
	if value == "" {
		return nil
	}
	args := []string{"--config-file=" + os.DevNull, "--" + RetentionOption + "=" + value}
	if _, err := config.LoadForTools(args, nil, bounded.ReadConfig); err != nil {
		return fmt.Errorf("--%s: %q is not a valid retention period; use a duration such as 1h or 30m", RetentionOption, value)
	}
	return nil
}

// offerCompaction asks an interactive user whether a new, empty cluster should use auto-compaction.
// It is never enabled without consent, because clients may rely on old revisions or, like
// Kubernetes, run compaction themselves.
func (c creation) offerCompaction() {
	if !c.Interactive() || c.options.Retention != "" || c.config.setsCompaction() {
		return
	}
	c.Printf("Every write keeps the previous revision, so the database fills up unless old\nrevisions are compacted.")
	reply, replied := c.Prompt("Automatically compact revisions older than an hour? [Y/n]")
	if replied && slices.Contains([]string{"", "y", "yes"}, strings.ToLower(reply)) {
		c.options.Retention = offeredRetention
		c.config.planned = append(c.config.planned, config.Setting{Name: RetentionOption, Value: offeredRetention})
	}
}

func (f *configFile) setsCompaction() bool { return f.Given(RetentionOption) || f.Given(modeOption) }
