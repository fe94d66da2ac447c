package main

import (
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/config"
	"kvd/internal/testkit"
)

// eachSubcommand calls f for every runnable subcommand, with a command line that has a value for each of
// its parameters.
func eachSubcommand(cmd *cobra.Command, f func(cmd *cobra.Command, line []string)) {
	for _, sub := range cmd.Commands() {
		eachSubcommand(sub, f)
	}
	if !cmd.Runnable() {
		return
	}
	line := strings.Fields(cmd.CommandPath())[1:]
	if cmd.DisableFlagParsing && cmd.ValidArgsFunction != nil {
		words, _ := cmd.ValidArgsFunction(cmd, nil, "")
		for _, word := range words {
			f(cmd, append(slices.Clone(line), word))
		}
		return
	}
	names, _ := cli.Parameters(cmd)
	f(cmd, append(line, slices.Repeat([]string{"none"}, len(names))...))
}

func TestNoSubcommandIgnoresExtraArgument(t *testing.T) {
	t.Chdir(t.TempDir())
	aboutArguments := regexp.MustCompile(`"extra"|argument|arg\(s\)|requires|takes`)
	eachSubcommand(newRootCommand(newTool(nil, nil)), func(cmd *cobra.Command, line []string) {
		line = append(line, "extra")
		if cmd.Flags().Lookup("config-file") != nil { // Do not read this host's configuration.
			line = append(line, "--config-file=none/kvd.toml")
		}
		if out, errs, status := runInProcess(line...); status == 0 || !aboutArguments.MatchString(out+errs) {
			t.Errorf("%s: status %d\n%s%s", line, status, out, errs)
		}
	})
}

func TestSubcommandsRejectUnexpandedPaths(t *testing.T) {
	t.Chdir(t.TempDir())
	t.Setenv("HOME", "/home/ann")
	describesAPath := regexp.MustCompile(`(?i)^(file|directory|path) `)
	refuses := func(line ...string) {
		if _, errs, status := runInProcess(line...); status != cli.ExitBadArgs || !strings.Contains(errs, "like /home/ann/x") {
			t.Errorf("%s: status %d\n%s", line, status, errs)
		}
	}
	eachSubcommand(newRootCommand(newTool(nil, nil)), func(cmd *cobra.Command, line []string) {
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if f.Annotations[cobra.BashCompOneRequiredFlag] != nil {
				line = append(line, "--"+f.Name+"=none")
			}
		})
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if cli.IsPathFlag(f) || describesAPath.MatchString(f.Usage) {
				refuses(append(slices.Clone(line), "--"+f.Name+"=~/x")...)
			}
		})
	})
	refuses("hashkv", "$HOME/x")
	refuses("snapshot", "restore", "~/x")
}

func TestKvctlRecognizesKvdSubcommands(t *testing.T) {
	eachSubcommand(newRootCommand(newTool(nil, nil)), func(_ *cobra.Command, line []string) {
		both := slices.Contains([]string{"check", "defrag", "gen-man", "help", "snapshot", "version"}, line[0])
		if hint := cli.Redirect("kvctl", line, false); both != (hint == "") {
			t.Errorf("kvctl says of %s: %q; see cli.OwnCommands", line, hint)
		}
	})
}

func TestKvctlCommandIsRedirectedToKvctl(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, c := range []struct {
		args   string
		status int
		end    string
	}{
		{"status", config.ExitStatus, "Error: that is a command of kvctl: kvctl status\n"},
		{"--endpoints a:1 put key secret", config.ExitStatus, "Error: that is a command of kvctl: kvctl put …\n"},
		{"member list", config.ExitStatus, "Hint: that is a command of kvctl: kvctl member list\n"},
		{"check perf", cli.ExitError, "Hint: that is a command of kvctl: kvctl check perf\n"},
		{"cluster invite", cli.ExitError, "Hint: that is a command of kvctl: kvctl cluster invite\nRun 'kvd cluster --help' for usage.\n"},
		{"help doctor", cli.ExitBadArgs, "Error: that is a command of kvctl: kvctl doctor\n"},
	} {
		if _, errs, status := runInProcess(strings.Fields(c.args)...); status != c.status || !strings.HasSuffix(errs, c.end) {
			t.Errorf("%s: status %d\n%s", c.args, status, errs)
		}
	}
	if _, errs, _ := runInProcess("--name", "status", "--nonsense"); !strings.Contains(errs, "not defined: -nonsense") {
		t.Errorf("with the member name status, the output is: %s", errs)
	}
}

func TestHelpPrintsHelpOfNamedSubcommand(t *testing.T) {
	if out, errs, status := runInProcess("help", "snapshot", "status"); status != 0 || !strings.Contains(out, "Usage:\n  kvd snapshot status") {
		t.Errorf("status %d\n%s%s", status, out, errs)
	}
}

func TestImportConfigWritesThroughALink(t *testing.T) {
	t.Chdir(t.TempDir())
	testkit.Must(t, os.WriteFile("etcd.yml", []byte("name: a\n"), 0o600))
	testkit.Must(t, os.WriteFile("kept.toml", nil, 0o600))
	testkit.Must(t, os.Symlink("kept.toml", "kvd.toml"))
	testkit.Must(t, os.Symlink("/dev/stdout", "out"))
	if _, errs, status := runInProcess("import-config", "etcd.yml", "-o", "kvd.toml", "--force"); status != 0 {
		t.Fatalf("status %d: %s", status, errs)
	}
	// Nothing is replaced, so --force is not needed.
	out, errs, status := runInProcess("import-config", "etcd.yml", "-o", "out")
	if kept, _ := os.ReadFile("kept.toml"); status != 0 || string(kept) != out || !strings.Contains(out, `name = "a"`) {
		t.Errorf("status %d: %s\nthe file has\n%s\nand the output\n%s", status, errs, kept, out)
	}
	for _, link := range []string{"kvd.toml", "out"} {
		if info, err := os.Lstat(link); err != nil || info.Mode().Type() != fs.ModeSymlink {
			t.Errorf("%s is no link any more: %v", link, err)
		}
	}
}
