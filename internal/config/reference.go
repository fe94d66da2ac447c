package config

import (
	"fmt"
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
