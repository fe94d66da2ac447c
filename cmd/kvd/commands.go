package main

import (
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
)

// newRootCommand returns the tree of all subcommands. Without a subcommand, kvd runs the daemon,
// whose flags are parsed by package config.
func newRootCommand(t *tool) *cobra.Command {
	root := &cobra.Command{
		Use:   "kvd",
		Short: "kvd runs a member of a key-value cluster, and manages its host and its files.",
		Long: `Without a subcommand, kvd runs a member of a key-value cluster. It reads its
options from a file, environment variables and flags; "kvd --help-all" lists
them.

The subcommands set up a host and work on backups, snapshots and the files of a
stopped member. Use kvctl to send requests to a running cluster.`,
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	for _, v := range subcommands() {
		root.AddCommand(v.command(t))
	}
	root.CompletionOptions.HiddenDefaultCmd = true
	bindDaemonFlags(root)
	return root
}

// subcommand pairs the name of a subcommand with its constructor, so that the daemon can recognize
// the names without building the command tree.
type subcommand struct {
	name    string
	command func(t *tool) *cobra.Command
}

func subcommands() []subcommand {
	return []subcommand{
		{"snapshot", newSnapshotCommand},
		{"restore", newRestoreCommand},
		{"backup", newBackupCommand},
		{"check", newCheckCommand},
		{"defrag", newDefragCommand},
		{"hashkv", newHashKVCommand},
		{"migrate", newMigrateCommand},
		{"wal", newWALCommand},
		{"takeover", newTakeoverCommand},
		{"import-config", newImportConfigCommand},
		{"gateway", newGatewayCommand},
		{"gen-man", newGenManCommand},
		{"cluster", newClusterCommand},
		{"config", func(t *tool) *cobra.Command {
			cmd := newRawCommand(t, "config", "Validates and explains the configuration", configUsage, t.runConfig)
			return completeWords(cmd, "check", "explain")
		}},
		{"member", func(t *tool) *cobra.Command {
			cmd := newRawCommand(t, "member", "Replaces a member whose data is lost or corrupt", memberUsage, t.runMember)
			return completeWords(cmd, "rejoin")
		}},
		{"systemd", func(t *tool) *cobra.Command {
			return newRawCommand(t, "systemd", "Provides helper commands for kvd's systemd units and package scripts",
				systemdUsage, runSystemd)
		}},
		{"version", func(t *tool) *cobra.Command {
			return newRawCommand(t, "version", "Prints the version", "", t.runVersion)
		}},
		{"help", func(t *tool) *cobra.Command {
			return newRawCommand(t, "help", "Prints help for kvd or for a subcommand", "", runHelp)
		}},
	}
}

// newRawCommand returns a subcommand that parses its own arguments.
func newRawCommand(t *tool, name, short, long string, run rawCommand) *cobra.Command {
	return &cobra.Command{
		Use: name, Short: short, Long: long, DisableFlagParsing: true,
		Run: func(_ *cobra.Command, args []string) {
			if code := run(args, t.out, t.errs); code != 0 {
				t.outcome = &cli.Error{Code: code}
			}
		},
	}
}

// moveSubcommandToFront moves flags that precede a subcommand to the end of args, because etcdutl
// accepts flags in that position and its manual shows them there. The daemon takes only flags, so a
// word is a subcommand if that subcommand's own parser sees it as the first positional argument.
func moveSubcommandToFront(t *tool, args []string) []string {
	for at, word := range args {
		if !strings.HasPrefix(args[0], "-") || !isSubcommand(word) {
			continue
		}
		cmd, _, err := newRootCommand(t).Find(args[at:])
		if err != nil || !cmd.HasParent() || cmd.DisableFlagParsing {
			continue
		}
		flags := pflag.NewFlagSet(word, pflag.ContinueOnError)
		flags.AddFlagSet(cmd.LocalFlags())
		flags.AddFlagSet(cmd.InheritedFlags())
		flags.SetOutput(io.Discard)
		flags.ParseErrorsAllowlist.UnknownFlags = true // The subcommand reports them later.
		err = flags.ParseAll(args[:at+1], func(*pflag.Flag, string) error { return nil })
		if err == nil && slices.Equal(flags.Args(), args[at:at+1]) {
			return slices.Concat(args[at:], args[:at])
		}
	}
	return args
}

// isSubcommand reports whether word names a subcommand. If the first argument does not, kvd runs
// the daemon.
func isSubcommand(word string) bool {
	return slices.ContainsFunc(subcommands(), func(v subcommand) bool { return v.name == word }) ||
		word == "completion" || word == cobra.ShellCompRequestCmd || word == cobra.ShellCompNoDescRequestCmd
}
