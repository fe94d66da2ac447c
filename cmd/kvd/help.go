package main

import (
	"fmt"
	"io"
	"strings"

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
