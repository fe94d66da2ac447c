package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/config"
)

// helpAllFlag prints every command and option. It is recognized only as the first argument.
const helpAllFlag = "--help-all"

const shortHelp = `kvd runs one member of a key-value cluster that implements the etcd v3 API.
Use kvctl to send requests to a running cluster.

Usage:
  kvd [flags]       Starts a member
  kvd [command]

Available Commands:
%s
Common Flags:
      --config-file path        Configuration file (default "` + config.DefaultFile + `")
      --name string             Name of this member
      --data-dir path           Data directory
      --listen-client-urls urls
                                URLs to listen on for clients
      --advertise-client-urls urls
                                Client URLs to announce to the cluster
      --listen-peer-urls urls   URLs to listen on for other members
      --initial-advertise-peer-urls urls
                                Peer URLs to announce to the cluster
      --initial-cluster list    Members for a static bootstrap, as NAME=URL,...
      --auto-compaction-retention value
                                How much key history to keep, such as 1h
      --quota-backend-bytes size
                                Maximum size of the database
      --log-level level         Minimum level of log messages
      --version                 Prints the version
      --help-all                Lists all commands and flags

Options can also be set in the configuration file, or in environment variables
such as KVD_DATA_DIR. A flag overrides a variable, and a variable overrides the
file.

Use "kvd --help-all" for the full list of flags.
Use "kvd [command] --help" for more information about a command.
`

// printUsage prints the short help: the top-level commands and the most common flags.
func printUsage(out io.Writer) int {
	var commands strings.Builder
	for _, cmd := range newRootCommand(newTool(out, out)).Commands() {
		if !cmd.Hidden {
			fmt.Fprintf(&commands, "  %-14s %s\n", cmd.Name(), cmd.Short)
		}
	}
	return printHelp(out, cli.WrapHelp(fmt.Sprintf(shortHelp, commands.String())))
}

// printFullUsage prints every command and every option of the daemon.
func printFullUsage(out io.Writer) int {
	const indent = "    " // of descriptions
	lines := strings.Split(config.Usage(manualSubcommands(newRootCommand(newTool(out, out)), "")), "\n")
	for i, line := range lines {
		if description, ok := strings.CutPrefix(line, indent); ok {
			lines[i] = cli.WrapAfter(indent, description)
		}
	}
	return printHelp(out, cli.WrapHelp(strings.Join(lines, "\n")))
}

func printHelp(out io.Writer, text string) int {
	if _, err := io.WriteString(out, text); err != nil {
		return cli.ExitError
	}
	return 0
}

// bindDaemonFlags declares the daemon's flags on the root command for shell completion only.
// Package config parses them.
func bindDaemonFlags(root *cobra.Command) {
	root.Flags().Bool(strings.TrimPrefix(helpAllFlag, "--"), false, "List all commands and flags")
	for _, f := range config.Flags() {
		if f.Boolean {
			root.Flags().Bool(f.Name, false, f.Help)
			continue
		}
		root.Flags().String(f.Name, "", f.Help)
		if len(f.Words) > 0 {
			_ = root.RegisterFlagCompletionFunc(f.Name, // This fails only for an unknown flag.
				cobra.FixedCompletions(f.Words, cobra.ShellCompDirectiveNoFileComp))
		}
	}
}

// completeWords sets up shell completion for a subcommand that parses its own arguments. The first
// argument completes to one of words, and later ones to the daemon's flags.
func completeWords(cmd *cobra.Command, words ...string) *cobra.Command {
	cmd.ValidArgsFunction = func(_ *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		switch {
		case len(args) == 0:
			return words, cobra.ShellCompDirectiveNoFileComp
		case !strings.HasPrefix(prefix, "-"):
			return nil, cobra.ShellCompDirectiveDefault
		}
		var flags []string
		for _, f := range config.Flags() {
			if strings.HasPrefix("--"+f.Name, prefix) {
				flags = append(flags, "--"+f.Name+"\t"+f.Help)
			}
		}
		return flags, cobra.ShellCompDirectiveNoFileComp
	}
	return cmd
}

// newGenManCommand returns the hidden command that writes the man pages. "make package" runs it.
func newGenManCommand(t *tool) *cobra.Command {
	return &cobra.Command{
		Use:    "gen-man <directory>",
		Short:  "Writes the man pages",
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		Run: t.run(func(cmd *cobra.Command, args []string) error {
			daemonPage := config.DaemonPage(manualSubcommands(cmd.Root(), ""))
			return errors.Join(
				os.WriteFile(filepath.Join(args[0], "kvd.8"), []byte(daemonPage), 0o644),
				os.WriteFile(filepath.Join(args[0], "kvd.toml.5"), []byte(config.FilePage()), 0o644))
		}),
	}
}

// manualSubcommands returns the synopsis and summary of every runnable command below cmd.
func manualSubcommands(cmd *cobra.Command, above string) (all []config.Subcommand) {
	for _, sub := range cmd.Commands() {
		name := above + sub.Use
		switch {
		case sub.Hidden || sub.Name() == "completion" || sub.Name() == "help":
		case sub.HasSubCommands():
			all = append(all, manualSubcommands(sub, above+sub.Name()+" ")...)
		case sub.ValidArgsFunction != nil && sub.DisableFlagParsing:
			words, _ := sub.ValidArgsFunction(sub, nil, "")
			all = append(all, config.Subcommand{
				Name:    name + " " + strings.Join(words, "|") + " [flags]",
				Summary: sub.Short + ".",
			})
		default:
			all = append(all, config.Subcommand{Name: name, Summary: sub.Short + "."})
		}
	}
	return all
}
