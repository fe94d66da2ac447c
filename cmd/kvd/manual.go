package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"kvd/internal/config"
)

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
				func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
					return f.Words, cobra.ShellCompDirectiveNoFileComp
				})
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
