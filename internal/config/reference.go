package config

import (
	"fmt"
	"strings"

	"kvd/internal/prose"
)

// Usage returns the help of the daemon: the program's commands, and every flag with its
// default.
func Usage(verbs []Verb) string {
	var b strings.Builder
	b.WriteString(`Usage:

  kvd [flags]
    Start a member.

`)
	for _, v := range verbs {
		fmt.Fprintf(&b, "  kvd %s\n    %s\n", v.Name, v.Does)
	}
	b.WriteString(`
  kvd --version | --help

Flags take their value as --flag value or --flag=value, booleans as --flag or --flag=false.
Each is also an option of the file and, as KVD_ and its name in capitals, an environment
variable. A flag beats a variable, a variable beats the file.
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

// remark returns what the sample file adds to the kind of value.
func (o *option) remark() string {
	switch {
	case o.is(reloadable):
		return "; reloadable"
	case o.is(kvdOnly):
		return "; kvd's own"
	}
	return ""
}

// tomlComment returns text as lines of a comment.
func tomlComment(text string) string { return "# " + strings.Join(prose.Wrap(text, 76), "\n# ") + "\n" }
