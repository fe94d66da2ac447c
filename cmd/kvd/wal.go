package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/prose"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
)

func newWALCommand(t *tool) *cobra.Command {
	group := &cobra.Command{
		Use:   "wal <subcommand>",
		Short: "Inspects a member's write-ahead log (WAL)",
	}
	t.addFileFlags(group)
	group.AddCommand(newWALDumpCommand(t))
	return group
}

func newWALDumpCommand(t *tool) *cobra.Command {
	var d offline.Dump
	var at bootstrap.Options
	cmd := &cobra.Command{
		Use:   "dump [--data-dir {dir}] [options]",
		Short: "Prints the decoded entries of a WAL",
		Long: `Prints the WAL entries of a stopped member, one per line: term, index, type and
content. An entry that a later leader overwrote still appears, before the entry
that replaced it. With -w json, each line is an object that also includes the
file and the offset.

The entry types are conf (a membership change), norm (a command, or the empty
entry at the start of a leader's term) and command names such as put, txn,
delete_range and lease_grant. A member that originally ran etcd 3.5 or earlier
also has v2 entries, for versions and URLs. Long keys and values are truncated,
and passwords are never shown.

If the WAL is damaged, the command prints the entries before the damage, reports
its position and exits with code 1.`,
		Example: `  kvd wal dump --data-dir /var/lib/kvd
  kvd wal dump --data-dir /var/lib/kvd --start-index 1000 --end-index 1100 --entry-type put,txn
  kvd wal dump --wal-dir /fast/wal --all -w json`,
		Args: cobra.NoArgs,
		Run:  t.run(func(*cobra.Command, []string) error { return runWALDump(t, &d, at) }, "simple", "json"),
	}
	flags := cmd.Flags()
	flags.StringVar(&at.DataDir, "data-dir", "", "Path to the member's data directory")
	flags.StringVar(&at.WALDir, "wal-dir", "", "Path to the WAL directory (default: inside --data-dir)")
	flags.Uint64Var(&d.First, "start-index", 0, "Index of the first entry to print")
	flags.Uint64Var(&d.Last, "end-index", 0, "Index of the last entry to print; 0 means no limit")
	flags.StringSliceVar(&d.Types, "entry-type", nil, "Print only these types: conf, norm, or command names such as put,txn")
	flags.BoolVar(&d.All, "all", false,
		"Also print records other than entries: Raft state, snapshots, checksums and member metadata")
	flags.BoolVar(&d.Full, "full", false, "Print keys and values without truncating them")
	_ = cmd.MarkFlagDirname("data-dir") // These calls fail only for an unknown flag.
	_ = cmd.MarkFlagDirname("wal-dir")
	return cmd
}

func runWALDump(t *tool, d *offline.Dump, at bootstrap.Options) error {
	if at.DataDir == "" && at.WALDir == "" {
		return cli.Failf(cli.ExitBadArgs, "wal dump requires --data-dir or --wal-dir")
	}
	d.Dir = at.Paths().Log
	out := bufio.NewWriter(t.out)
	write := dumpText
	if t.format == "json" {
		write = dumpJSON
	} else {
		fmt.Fprintf(out, "%4s\t%10s\t%s\t%s\n", "term", "index", "type", "data")
	}
	shown := 0
	err := d.Run(func(l offline.Line) error {
		shown++
		return write(out, &l)
	})
	if t.format == "simple" && err == nil {
		fmt.Fprintf(out, "\n%s\n", prose.Plural(shown, "record"))
	}
	if failed := out.Flush(); failed != nil {
		return &cli.Error{Code: cli.ExitIO, Err: failed}
	}
	return err
}

func dumpText(out io.Writer, l *offline.Line) error {
	kind, text := l.Type, l.Text
	if l.Kind != "entry" {
		kind = l.Kind
	}
	if l.Error != "" {
		text += " CANNOT BE DECODED: " + l.Error
	}
	_, err := fmt.Fprintf(out, "%4d\t%10d\t%s\t%s\n", l.Term, l.Index, kind, text)
	return err
}

func dumpJSON(out io.Writer, l *offline.Line) error { return json.NewEncoder(out).Encode(l) }
