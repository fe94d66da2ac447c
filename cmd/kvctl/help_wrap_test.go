package main

import (
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
)

func TestHelpOfEveryCommandIsWrapped(t *testing.T) {
	copied := regexp.MustCompile(`^( *\$ | +#| .*\bkvctl )`) // synopses and examples
	check := func(args ...string) {
		for line := range strings.SplitSeq(runInProcess(t, exchange{}, args).out, "\n") {
			if utf8.RuneCountInString(line) > cli.HelpWidth && !copied.MatchString(line) {
				t.Errorf("%q: too long: %s", args, line)
			}
		}
	}
	check("options")
	var walk func(cmd *cobra.Command)
	walk = func(cmd *cobra.Command) {
		check(append(strings.Fields(cmd.CommandPath())[1:], "--help")...)
		for _, sub := range cmd.Commands() {
			if !sub.Hidden {
				walk(sub)
			}
		}
	}
	walk(newRootCommand(&program{}, ""))
}
