package main

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/state/member"
	"kvd/internal/storage/offline"
)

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
	o, err := t.fileOptions()
	if err != nil {
		return err
	}
	if err := m.Member.DropPrivileges(); err != nil {
		return err
	}
	done, err := m.Run(o)
	switch {
	case err != nil:
		return err
	case done.From.Compare(m.Target) == 0:
		fmt.Fprintf(t.errs, "The storage version is already %s.\n", shortVersion(m.Target))
		return nil
	case done.Refused != nil:
		fmt.Fprintf(t.errs, "Warning: forced despite this error: %v\n", done.Refused)
	}
	fmt.Fprintf(t.errs, "The storage version is now %s; it was %s.\n", shortVersion(m.Target), shortVersion(done.From))
	return nil
}

func shortVersion(v member.Version) string { return fmt.Sprintf("%d.%d", v.Major, v.Minor) }
