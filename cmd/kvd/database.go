package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/state/member"
)

func newHashKVCommand(t *tool) *cobra.Command {
	var rev int64
	cmd := &cobra.Command{
		Use:   "hashkv <filename>",
		Short: "Prints the hash of the key history in a database file",
		Long: `Hashes the key history, up to a revision, in a snapshot or in the database of a
stopped member. The output has the hash, the last revision hashed, and the
revision of the last compaction. The file is not modified.

For a given revision, all members of a cluster have the same hash, provided that
they were last compacted at the same revision. For running members, use
"kvctl endpoint hashkv".`,
		Example: `  kvd hashkv /var/backups/kvd.db
  kvd hashkv --rev 1500 -w json /var/lib/kvd/member/snap/db`,
		Args: cobra.ExactArgs(1),
		Run:  t.run(func(_ *cobra.Command, args []string) error { return runHashKV(t, args[0], rev) }, reportFormats()...),
	}
	t.addFileFlags(cmd)
	cmd.Flags().Int64Var(&rev, "rev", 0, "Maximum revision to hash (default: the latest revision)")
	return cmd
}

func runHashKV(t *tool, path string, rev int64) error {
	h, err := offline.HashKVOf(path, rev, t.fileOptions())
	if err != nil {
		return err
	}
	return t.printRow(h,
		[]field{{"Hash", h.Hash}, {"Hash revision", h.HashRevision}, {"Compact revision", h.CompactRevision}},
		[]string{"hash", "hash revision", "compact revision"},
		[]string{fmt.Sprint(h.Hash), fmt.Sprint(h.HashRevision), fmt.Sprint(h.CompactRevision)})
}

func newDefragCommand(t *tool) *cobra.Command {
	var at bootstrap.Options
	cmd := &cobra.Command{
		Use:   "defrag",
		Short: "Defragments the database of a stopped member",
		Long: `Defragments the database of a stopped member. It rewrites the file without the
free pages left by deletions and compactions, so that the file shrinks. For a
running member, use "kvctl defrag".

The database is verified first. The new file is written next to the old one and
replaces it once it is on disk, so the disk needs space for both. When run as
root, the command switches to the user that owns the data directory.`,
		Example: `  systemctl stop kvd
  kvd defrag --data-dir /var/lib/kvd
  systemctl start kvd`,
		Args: cobra.NoArgs,
		Run:  t.run(func(*cobra.Command, []string) error { return runDefrag(t, at) }),
	}
	t.addFileFlags(cmd)
	cmd.Flags().StringVar(&at.DataDir, "data-dir", "", "Path to the data directory of a stopped member (required)")
	_ = cmd.MarkFlagRequired("data-dir") // These calls fail only for an unknown flag.
	_ = cmd.MarkFlagDirname("data-dir")
	return cmd
}

func runDefrag(t *tool, at bootstrap.Options) error {
	ctx, stop := cli.InterruptContext()
	defer stop()
	named := at
	var d offline.Defragmented
	err := at.DropPrivileges()
	if err == nil {
		d, err = offline.Defrag(ctx, at, t.fileOptions())
	}
	switch {
	case errors.Is(err, context.Canceled):
		return errors.New("interrupted; the database is unchanged")
	case err != nil:
		return fmt.Errorf("Failed to defragment etcd data[%s] (%w)", named.DataDir, err) //nolint:staticcheck // etcdutl's error text
	}
	fmt.Fprintf(t.errs, "Defragmented %s: %s, was %s.\n",
		named.Paths().Database, humanize.Bytes(uint64(d.After)), humanize.Bytes(uint64(d.Before)))
	return t.printOutcome(d)
}

func newMigrateCommand(t *tool) *cobra.Command {
	var m offline.Migration
	var target string
	cmd := &cobra.Command{
		Use:   "migrate",
		Short: "Changes the storage version of a stopped member's database",
		Long: `Changes the storage version of a stopped member's database, so that another
version of etcd can start from it. You rarely need this command, because the
storage version automatically follows the cluster version in both directions
(see "kvctl downgrade").

The command fails if the WAL contains entries that an older target version does
not understand. When run as root, the command switches to the user that owns the
data directory.`,
		Example: `  systemctl stop kvd
  kvd migrate --data-dir /var/lib/kvd --target-version 3.6`,
		Args: cobra.NoArgs,
		Run:  t.run(func(*cobra.Command, []string) error { return runMigrate(t, &m, target) }),
	}
	t.addFileFlags(cmd)
	flags := cmd.Flags()
	flags.StringVar(&m.Member.DataDir, "data-dir", "", "Path to the data directory of a stopped member")
	flags.StringVar(&target, "target-version", "", `Target etcd version in the format "X.Y", for example 3.6; at least 3.5`)
	flags.BoolVar(&m.Force, "force", false, "Set the storage version even if the migration fails (not recommended)")
	_ = cmd.MarkFlagRequired("data-dir") // These calls fail only for an unknown flag.
	_ = cmd.MarkFlagRequired("target-version")
	_ = cmd.MarkFlagDirname("data-dir")
	return cmd
}

func runMigrate(t *tool, m *offline.Migration, target string) error {
	if strings.Count(target, ".") != 1 {
		return cli.Failf(cli.ExitBadArgs, `wrong target version format, expected "X.Y", got %q`, target)
	}
	var err error
	m.Target, err = member.ParseVersion(target)
	if err != nil {
		return cli.Failf(cli.ExitBadArgs, "failed to parse target version: %w", err)
	}
	if m.Target.Compare(member.Version{Major: 3, Minor: 5}) < 0 {
		return cli.Failf(cli.ExitBadArgs, `target version %q not supported. Minimal "3.5"`, shortVersion(m.Target))
	}
	if err := m.Member.DropPrivileges(); err != nil {
		return err
	}
	done, err := m.Run(t.fileOptions())
	if err != nil {
		return err
	}
	if done.Refused != nil {
		fmt.Fprintf(t.errs, "Warning: forced despite this error: %v\n", done.Refused)
	}
	output := migrateOutput{shortVersion(done.From), shortVersion(m.Target)}
	if done.From.Compare(m.Target) == 0 {
		fmt.Fprintf(t.errs, "The storage version is already %s.\n", output.Version)
	} else {
		fmt.Fprintf(t.errs, "The storage version is now %s; it was %s.\n", output.Version, output.Previous)
	}
	return t.printOutcome(output)
}

type migrateOutput struct {
	Previous string `json:"previous_version"`
	Version  string `json:"version"`
}

func shortVersion(v member.Version) string { return fmt.Sprintf("%d.%d", v.Major, v.Minor) }
