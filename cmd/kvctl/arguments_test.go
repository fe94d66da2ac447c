package main

import (
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
)

// leaves calls f for every runnable command, with the words that name it.
func leaves(t *testing.T, f func(cmd *cobra.Command, path []string)) {
	t.Helper()
	root := newRootCommand(&program{}, "")
	for _, name := range commands(root) {
		path := strings.Fields(name)
		cmd, _, err := root.Find(path)
		testkit.Must(t, err)
		f(cmd, path)
	}
}

// withArguments returns a command line with a value for each parameter of cmd.
func withArguments(cmd *cobra.Command, path []string) []string {
	names, _ := cli.Parameters(cmd)
	line := slices.Clone(path)
	for _, name := range names {
		line = append(line, map[bool]string{true: "read", false: "7"}[name == "<permission type>"])
	}
	return line
}

func TestNoCommandIgnoresAnArgument(t *testing.T) {
	a, _ := newFakes(t)
	t.Chdir(t.TempDir())
	leaves(t, func(cmd *cobra.Command, path []string) {
		if _, variadic := cli.Parameters(cmd); variadic && cmd.Name() == "lock" || cmd.Hidden {
			return // The remaining arguments are a command to run, or are all passed to kvd.
		}
		r := runInProcess(t, exchange{}, append(withArguments(cmd, path), "extra", "--endpoints", a.addr))
		rejected := r.code == cli.ExitBadArgs || cmd.Args != nil && r.code == cli.ExitError
		if cmd.Name() == "diff" || cmd.Name() == "find" {
			rejected = r.code == exitSearchFailed
		}
		if asked := a.takeCalls(); !rejected || len(asked) > 0 || r.out != "" {
			t.Errorf("%s with an argument too many asks %q: %+v", path, asked, r)
		}
	})
}

func TestEveryFileFlagIsRecognizedAsAPath(t *testing.T) {
	describesAPath := regexp.MustCompile(`(?i)^(with --\S+ )?(file|directory|path|configuration|certificates?|key) `)
	leaves(t, func(cmd *cobra.Command, path []string) {
		cmd.InheritedFlags() // merges the inherited flags into Flags
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if f.Usage != "passed to kvd" && describesAPath.MatchString(f.Usage) != cli.IsPathFlag(f) {
				t.Errorf("%s --%s (%s) is taken for a path: %t", path, f.Name, f.Usage, cli.IsPathFlag(f))
			}
		})
	})
}

func TestKvdRedirectsEveryKvctlCommand(t *testing.T) {
	leaves(t, func(cmd *cobra.Command, path []string) {
		both := cmd.Hidden || slices.Contains([]string{"defrag", "version", "completion"}, path[0])
		if hint := cli.Redirect("kvd", path, false); both != (hint == "") {
			t.Errorf("kvd says of %s: %q; see cli.OwnCommands", path, hint)
		}
	})
}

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
