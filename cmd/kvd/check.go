package main

import (
	"cmp"
	"fmt"
	"os"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/base/prose"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/config"
)

func newCheckCommand(t *tool) *cobra.Command {
	var at bootstrap.Options
	cmd := &cobra.Command{
		Use:   "check [<filename>] [--data-dir {dir}]",
		Short: "Verifies a stopped member's files or a snapshot",
		Long: `Verifies the WAL and database of a stopped member, or a snapshot file, and
reports each problem with its remedy. It does not modify any file.

In the WAL, it verifies the checksum of every record, that no segment or entry
is missing, and that every entry can be decoded.

In the database, it reads every page and record. It verifies that no revision is
missing since the last compaction, and that each change to a key follows from
the previous one. It checks the key index against the records, and decodes all
leases, users, roles, alarms and members. Finally, it verifies that the WAL
continues where the database ends and that the two have not diverged.

The exit code is 0 if a member could start from the files and serve the data that
was written, and 1 otherwise. Warnings and notes do not affect it.

Values in the database have no checksum, so this command cannot detect a flipped
bit inside a value. To find one, compare the output of "kvctl endpoint hashkv"
or "kvd hashkv" across members.`,
		Example: `  kvd check --data-dir /var/lib/kvd
  kvd check -w json /var/backups/kvd.db`,
		Run: t.run(func(cmd *cobra.Command, args []string) error {
			if at.DataDir != "" && !cmd.Flags().Changed("wal-dir") {
				at.WALDir = config.WALDirOf(at.DataDir, os.Environ(), bounded.ReadConfig)
			}
			return runCheck(t, &at, args)
		}, "simple", "json"),
	}
	t.addFileFlags(cmd)
	cmd.Flags().StringVar(&at.DataDir, "data-dir", "", "Path to the data directory of a stopped member")
	cmd.Flags().StringVar(&at.WALDir, "wal-dir", "",
		"Path to the WAL directory (default: the wal-dir configured for this data directory, or else inside --data-dir)")
	_ = cmd.MarkFlagDirname("data-dir") // These calls fail only for an unknown flag.
	_ = cmd.MarkFlagDirname("wal-dir")
	return cmd
}

func runCheck(t *tool, at *bootstrap.Options, args []string) error {
	switch {
	case len(args) > 1, len(args) == 1 && (at.DataDir != "" || at.WALDir != ""), len(args) == 0 && at.DataDir == "":
		return cli.Failf(cli.ExitBadArgs, "check requires either --data-dir or one file name as its argument")
	}
	o := t.fileOptions()
	ctx, stop := cli.InterruptContext()
	defer stop()
	var report *offline.Report
	var err error
	if len(args) == 1 {
		report, err = offline.CheckFile(ctx, args[0], o)
	} else {
		report, err = offline.CheckMember(ctx, *at, o)
	}
	if err != nil {
		return err
	}
	if t.format == "json" {
		report.Findings = append([]offline.Finding{}, report.Findings...) // not null
		err = t.writeJSON(report)
	} else {
		err = t.write(reportText(report))
	}
	if err == nil && !report.Intact() {
		return &cli.Error{Code: cli.ExitError}
	}
	return err
}

func reportText(r *offline.Report) string {
	var b strings.Builder
	line := func(format string, args ...any) { fmt.Fprintf(&b, format+"\n", args...) }
	if r.Member != "" {
		line("member:   %s of cluster %s", r.Member, r.Cluster)
		if r.Last < r.First {
			line("log:      %s, starts after entry %d", r.WAL, r.Last)
		} else {
			line("log:      %s, entries %d to %d, committed up to %d", r.WAL, r.First, r.Last, r.Commit)
		}
	}
	if r.Size > 0 {
		line("database: %s, %s, storage version %s, at entry %d",
			r.Database, humanize.Bytes(uint64(r.Size)), cmp.Or(r.Version, "3.5 or older"), r.Applied)
	}
	if r.Revision > 0 {
		line("keys:     %d in %d rows, revision %d, %s; %s, %s", r.Keys, r.Rows, r.Revision, compactedText(r.Compacted),
			prose.Plural(r.Leases, "lease"), prose.Plural(r.Members, "member"))
	}
	counts := map[offline.Severity]int{}
	for _, f := range r.Findings {
		counts[f.Severity]++
		line("%s: %s: %s", f.Severity, f.Where, f.Problem)
		if f.Remedy != "" {
			line("  to do: %s", f.Remedy)
		}
	}
	switch {
	case !r.Intact():
		line("NOT SOUND: %s", prose.Plural(counts[offline.SeverityError], "error"))
	case counts[offline.SeverityWarning] > 0:
		line("sound, with %s", prose.Plural(counts[offline.SeverityWarning], "warning"))
	default:
		line("sound")
	}
	return b.String()
}

func compactedText(rev int64) string {
	if rev < 0 {
		return "never compacted"
	}
	return fmt.Sprintf("compacted at %d", rev)
}
