package main

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/config"
	"kvd/internal/testkit"
)

func helpOf(t *testing.T, args ...string) string {
	t.Helper()
	out, errs, status := runInProcess(args...)
	if status != 0 {
		t.Fatalf("%q: status %d: %s", args, status, errs)
	}
	return out
}

func TestShortHelpFitsOnTwoScreens(t *testing.T) {
	help := helpOf(t, "--help")
	if n := strings.Count(help, "\n"); n > 60 {
		t.Errorf("the help has %d lines", n)
	}
	for line := range strings.SplitSeq(help, "\n") {
		if utf8.RuneCountInString(line) > 80 {
			t.Errorf("too long: %s", line)
		}
	}
	testkit.Contains(t, help, `"kvd --help-all"`)
	for _, c := range subcommands() {
		if c.name != "gen-man" {
			testkit.Contains(t, help, "\n  "+c.name+" ")
		}
	}
	for _, m := range regexp.MustCompile(`(?m)^ +--([\w-]+)`).FindAllStringSubmatch(help, -1) {
		if m[1] != "help-all" && m[1] != "version" && !slices.ContainsFunc(config.Flags(), func(f config.Flag) bool { return f.Name == m[1] }) {
			t.Errorf("--%s is not a flag of the daemon", m[1])
		}
	}
}

func TestFullHelpListsEveryFlag(t *testing.T) {
	help := helpOf(t, "--help-all")
	testkit.Contains(t, help, "\n  kvd snapshot restore ")
	for _, f := range config.Flags() {
		testkit.Contains(t, help, "\n  --"+f.Name+" ")
	}
}

func TestHelpOfEveryCommandIsWrapped(t *testing.T) {
	copied := regexp.MustCompile(`^ +(\w+=\S+ )*(kvd|kvctl|systemctl|#|--\S+ '.*'$|--\S+ \S+( --\S+ \S+)*( \\)?$)`) // synopses, examples and default values
	check := func(args ...string) {
		for line := range strings.SplitSeq(helpOf(t, args...), "\n") {
			if utf8.RuneCountInString(line) > cli.HelpWidth && !copied.MatchString(line) {
				t.Errorf("%q: too long: %s", args, line)
			}
		}
	}
	check("--help-all")
	var walk func(cmd *cobra.Command)
	walk = func(cmd *cobra.Command) {
		check(append(strings.Fields(cmd.CommandPath())[1:], "--help")...)
		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}
	walk(newRootCommand(newTool(nil, nil)))
}

func TestMemberAndConfigHelpHasTheCommonLayout(t *testing.T) {
	for _, line := range []string{"member --help", "member help", "member rejoin -h", "config -h", "config check --help", "config explain --json -help", "help config"} {
		args := strings.Fields(line)
		help := helpOf(t, args...)
		testkit.Contains(t, help, "\n\nUsage:\n  kvd ", "\n\nFlags:\n", `"kvd --help-all"`)
		if strings.Contains(help, "--listen-client-urls") {
			t.Errorf("%s lists the daemon's flags", line)
		}
	}
}
