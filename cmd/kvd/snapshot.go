package main

import (
	"fmt"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/storage/offline"
)

func newSnapshotCommand(t *tool) *cobra.Command {
	group := &cobra.Command{
		Use:   "snapshot <subcommand>",
		Short: "Restores and inspects snapshots",
	}
	t.addFileFlags(group)
	group.AddCommand(newSnapshotRestoreCommand(t), newSnapshotStatusCommand(t))
	return group
}

func newSnapshotStatusCommand(t *tool) *cobra.Command {
	return &cobra.Command{
		Use:   "status <filename>",
		Short: "Verifies a snapshot and prints its status",
		Long: `Reads a whole snapshot, or the database of a stopped member, and prints its
hash, revision, number of keys, size and storage version.

The command checks every page and record, and verifies the digest that
"kvctl snapshot save" appends. The exit code is 0 if the file is intact and 1
otherwise, so you can use the command to verify a backup. It rejects the files
of a running member.`,
		Example: `  kvd snapshot status /var/backups/kvd.db
  kvd snapshot status -w table /var/backups/kvd.db`,
		Run: t.run(func(_ *cobra.Command, args []string) error { return runSnapshotStatus(t, args) }),
	}
}

func runSnapshotStatus(t *tool, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "snapshot status requires exactly one argument")
	}
	if err := t.checkFormat(); err != nil {
		return err
	}
	o, err := t.fileOptions()
	if err != nil {
		return err
	}
	s, err := offline.StatusOf(args[0], o)
	if err != nil {
		return err
	}
	return t.printRow(s,
		[]field{
			{"Hash", s.Hash},
			{"Revision", s.Revision},
			{"Keys", s.TotalKey},
			{"Size", s.TotalSize},
			{"Version", s.Version},
		},
		[]string{"hash", "revision", "total keys", "total size", "version"},
		[]string{
			fmt.Sprintf("%x", s.Hash), fmt.Sprint(s.Revision), fmt.Sprint(s.TotalKey),
			humanize.Bytes(uint64(s.TotalSize)), s.Version,
		})
}
