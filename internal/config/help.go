package config

import (
	"fmt"
	"slices"
	"strings"

	"kvd/internal/base/prose"
)

// Usage returns the help of the daemon: the program's commands, and every flag with its
// default.
func Usage(subcommands []Subcommand) string {
	var b strings.Builder
	b.WriteString(`Usage:

  kvd [flags]
    Start a member.

`)
	for _, v := range subcommands {
		fmt.Fprintf(&b, "  kvd %s\n    %s\n", v.Name, v.Summary)
	}
	b.WriteString(`
  kvd --version | --help

Flags take their value as --flag value or --flag=value, booleans as --flag or --flag=false.
Each flag is also a key in the configuration file and an environment variable (KVD_DATA_DIR
for --data-dir). Flags override environment variables, which override the file.
`)
	for _, s := range sections(new(Config)) {
		fmt.Fprintf(&b, "\n%s:\n", s.title)
		for _, o := range s.options {
			fmt.Fprintf(&b, "  --%s '%s'\n    %s\n", o.name, o.defaultText, o.help)
			if o.want() != "string" {
				fmt.Fprintf(&b, "    Value: %s.\n", o.want())
			}
		}
	}
	return b.String()
}

// literal returns the default as TOML.
func (o *option) literal() string {
	switch v := o.value.(type) {
	case boolean, number[int], number[uint], number[uint32], number[uint64], wholeUnits:
		return o.defaultText
	case size:
		if err := v.set(o.defaultText); err == nil && v.text() == o.defaultText {
			return o.defaultText
		}
	case duration:
		if o.defaultText == "0" {
			return `"0s"`
		}
	case set, list, urls, ciphers:
		if o.defaultText == "" {
			return "[]"
		}
		return `["` + strings.ReplaceAll(o.defaultText, ",", `", "`) + `"]`
	}
	if strings.Contains(o.defaultText, `"`) {
		return "'" + o.defaultText + "'"
	}
	return `"` + o.defaultText + `"`
}

// remark returns the note that follows the value's description in the sample file.
func (o *option) remark() string {
	switch {
	case o.is(reloadable):
		return "; reloadable"
	case o.is(kvdOnly):
		return "; kvd only"
	}
	return ""
}

// tomlComment wraps text as a TOML comment.
func tomlComment(text string) string { return "# " + strings.Join(prose.Wrap(text, 76), "\n# ") + "\n" }

// Flag describes a server flag for shell completion.
type Flag struct {
	Name    string // without dashes
	Help    string
	Boolean bool     // the value may be omitted
	Words   []string // the valid values, if they are a fixed set
}

// Flags returns all server flags in documentation order.
func Flags() []Flag {
	var all []Flag
	for _, o := range table(new(Config)) {
		f := Flag{Name: o.name, Help: o.help}
		switch v := o.value.(type) {
		case boolean:
			f.Boolean = true
		case choice:
			f.Words = v.words
		}
		all = append(all, f)
	}
	return all
}

// essentialOptions returns the options that most operators need, in the order in which they need them.
func essentialOptions() []string {
	return []string{
		"name", "data-dir",
		"listen-client-urls", "advertise-client-urls", "listen-peer-urls", "initial-advertise-peer-urls",
		"initial-cluster", "initial-cluster-state", "initial-cluster-token",
		"cert-file", "key-file", "trusted-ca-file", "client-cert-auth",
		"peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-client-cert-auth",
		"auto-compaction-retention", "quota-backend-bytes", "backup", "backup-key-file",
		"listen-metrics-urls", "log-level", "heartbeat-interval", "election-timeout",
	}
}

// rareOptions returns the options that rarely have to be set.
func rareOptions() []string {
	return []string{
		"flush-interval", "backend-batch-interval", "auto-defrag-interval", "compact-hash-check-time", "downgrade-check-time",
		"raft-read-timeout", "raft-write-timeout", "initial-election-tick-advance", "backend-bbolt-freelist-type",
		"discovery-dial-timeout", "discovery-request-timeout", "discovery-keepalive-time", "discovery-keepalive-timeout",
		"proxy-refresh-interval", "proxy-failure-wait", "proxy-dial-timeout",
		"max-snapshots", "backend-batch-limit", "v2-deprecation", "logger",
		"proxy-leasing-prefix", "proxy-leasing-ttl",
	}
}

// chapters groups the options for the reference page, the sample file and the man page: first the
// essential options, then the others by section, and last the rarely needed ones.
func chapters() []section {
	c := new(Config)
	named := func(title string, names []string) section {
		s := section{title: title}
		for _, name := range names {
			s.options = append(s.options, c.option(name))
		}
		return s
	}
	all := []section{named("Essential", essentialOptions())}
	apart := slices.Concat(essentialOptions(), rareOptions())
	for _, s := range sections(c) {
		s.options = slices.DeleteFunc(s.options, func(o *option) bool { return slices.Contains(apart, o.name) })
		all = append(all, s)
	}
	return append(all, named("Rarely needed", rareOptions()))
}
