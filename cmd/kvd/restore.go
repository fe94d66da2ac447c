package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/restore/putback"
	"kvd/internal/backup/target"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/client/browse"
	"kvd/internal/daemon"
)

func newRestoreCommand(t *tool) *cobra.Command {
	f := &restoreFlags{}
	point := &pointInTimeFlags{}
	live := &liveFlags{}
	cmd := &cobra.Command{
		Use:   "restore <target> --data-dir {output dir} [options]",
		Short: "Restores a continuous backup to a point in time, as a new member or into a running cluster",
		Long: `Creates the data directory for a member of a new cluster, with the data that the
backed-up cluster had at a point in time. By default it restores the newest state.
Use --at for an earlier time, --revision for the state just after a revision, or
--before for the state just before a key was deleted or changed. The target is the
URL in the backed-up cluster's "backup" option.

With --into, the command creates no member. It puts the keys that match --prefix back
into a running kvd or etcd cluster, after showing the planned writes and asking for
confirmation. Existing keys are kept unless you specify --overwrite. It never deletes
a key or overwrites a concurrent write, and restored keys keep their leases. It is
safe to run again. With --into, <target> can also be a snapshot file.

With --preview, the command summarizes by prefix what would be restored, and writes
nothing. Add --endpoints to compare the backup with a running cluster.

To restore a cluster of several members, run the command once for each member,
with the same --initial-cluster. The first run prints its point in time; pass
that value to the other runs with --at. Then start all members. Like
"kvd snapshot restore", the command increases the revision, because clients may
have seen later revisions.

If a backup object is lost or damaged, the command names it and suggests an earlier
point in time. The database is built in a scratch directory first, so the restore
temporarily needs twice the size of the database.`,
		Example: `  kvd restore s3://backups/kvd --preview
  kvd restore s3://backups/kvd --preview --endpoints https://10.0.0.1:2379
  kvd restore s3://backups/kvd --at 2026-12-18T14:03:00Z --data-dir /var/lib/kvd
  kvd restore s3://backups/kvd --before 'deleted /registry/secrets/' --data-dir /var/lib/kvd
  kvd restore s3://backups/kvd --before 'deleted /registry/secrets/' --prefix /registry/secrets/ --into https://10.0.0.1:2379
  kvd restore file:///mnt/backup --revision 81234 --data-dir test --bump-revision=0`,
		Run: t.run(func(cmd *cobra.Command, args []string) error { return runRestore(t, cmd, f, point, live, args) }, reportFormats()...),
	}
	t.addFileFlags(cmd)
	f.addMemberFlags(cmd)
	flags := cmd.Flags()
	flags.Uint64Var(&f.bump, "bump-revision", bootstrap.DefaultBump, bumpUsage)
	point.add(flags)
	live.add(flags)
	return cmd
}

func runRestore(t *tool, cmd *cobra.Command, f *restoreFlags, point *pointInTimeFlags, live *liveFlags, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "restore requires exactly one argument, the URL of the backup")
	}
	from := args[0]
	if _, is := t.snapshotFile(from); is && len(live.into) == 0 {
		return cli.Failf(cli.ExitBadArgs, "%s is a file, but a continuous backup is a directory or a bucket; "+
			"use \"kvd snapshot restore\" to create a member from a snapshot, or --into to put its keys back", from)
	}
	if err := live.check(cmd.Flags()); err != nil {
		return err
	}
	o := t.fileOptions()
	ctx, stop := cli.InterruptContext()
	defer stop()
	ctx = t.reportingDelays(ctx)
	switch {
	case len(live.into) > 0:
		return restoreKeys(ctx, t, from, point, live, o)
	case live.preview:
		return explainCancel(runPreview(ctx, t, from, point, live))
	}
	return explainCancel(restoreMember(ctx, t, from, f, point, o))
}

// reportingDelays returns a context with which the reads of a backup say why they wait.
func (t *tool) reportingDelays(ctx context.Context) context.Context {
	return target.WithDelayReport(ctx, func(cause error) { fmt.Fprintf(t.errs, "Waiting for the backup: %v\n", cause) })
}

// snapshotFile returns the path that from refers to, and reports whether it is a regular file.
func (t *tool) snapshotFile(from string) (path string, is bool) {
	path = strings.TrimPrefix(from, "file://")
	defer target.ReportIfHung(t.reportingDelays(context.Background()), path)()
	info, err := os.Stat(path)
	return path, err == nil && info.Mode().IsRegular()
}

// explainCancel replaces a cancellation error with one that tells the user that nothing has
// changed.
func explainCancel(err error) error {
	if errors.Is(err, context.Canceled) {
		return errors.New("canceled; nothing has been changed")
	}
	return err
}

// restoreMember creates a member's data directory from a continuous backup.
func restoreMember(ctx context.Context, t *tool, from string, f *restoreFlags, point *pointInTimeFlags, o offline.Options) error {
	r := offline.Restore{Bump: f.bump, Unverified: true} // the backup has its own digests
	done, err := f.describeMember(&r)
	if err != nil {
		return err
	}
	defer done()
	// check first, because building the database may take minutes
	if err := bootstrap.MayCreate(ctx, r.Member); err != nil {
		return err
	}
	var history *backup.History
	var rebuilt restore.Rebuilt
	var outcome offline.Outcome
	err = restore.WithScratchDir(r.Member.DataDir, func(scratch string) (err error) {
		if history, err = point.list(ctx, from); err != nil {
			return err
		}
		r.Snapshot = filepath.Join(scratch, "db")
		if rebuilt, err = point.rebuild(ctx, t, history, r.Snapshot); err != nil {
			return err
		}
		outcome, err = f.restore(ctx, t, &r, o, history.Cluster, history.Archive.Cluster)
		return err
	})
	if err != nil {
		return restore.ExplainMemberSpace(err, r.Member.DataDir)
	}
	r.Snapshot = from
	reportRestored(t, &r, outcome, "point in time (--at "+rebuilt.At.String()+")")
	return printRestored(t, outcome, rebuilt.At.String())
}

// runPreview summarizes the keys in a backup at a point in time, and how a running cluster differs
// from them.
func runPreview(ctx context.Context, t *tool, from string, point *pointInTimeFlags, live *liveFlags) error {
	stopGuard := daemon.GuardChild(t.errs)
	defer stopGuard()
	history, err := point.list(ctx, from)
	if err != nil {
		return err
	}
	return point.read(ctx, t, history, func(past *pastDatabase) error {
		result := &previewResult{
			Cluster: history.Cluster, At: past.At.String(), Revision: past.Revision, Candidates: past.candidates,
		}
		result.Oldest, result.Newest = history.Range()
		var cluster *putback.Cluster
		if len(live.endpoints) > 0 {
			running, err := live.Dial(ctx, live.endpoints)
			if err != nil {
				return err
			}
			defer running.Close()
			cluster = new(putback.NewCluster(running.ActiveConnection()))
			if _, err := cluster.Probe(ctx, live.Prefix); err != nil {
				return fmt.Errorf("compare with the cluster at %s: %w",
					strings.Join(live.endpoints, ", "), cmp.Or(ctx.Err(), err))
			}
		}
		if err := result.Count(ctx, past.Range, cluster, live.Prefix); err != nil {
			return fmt.Errorf("read the keys: %w", err)
		}
		return result.print(t)
	})
}

// previewResult is the output of --preview.
type previewResult struct {
	Cluster  string    `json:"cluster"`
	Oldest   time.Time `json:"oldest"`
	Newest   time.Time `json:"newest"`
	At       string    `json:"moment"`
	Revision int64     `json:"revision"`
	putback.Summary

	Candidates []candidate `json:"candidates,omitempty"` // the points in time that match --before
}

// maxPrefixes limits the rows of the human-readable table.
const maxPrefixes = 30

func (r *previewResult) print(t *tool) error {
	header, rows := r.rows(t.format != "fields")
	return t.printReport(r, []field{
		{"cluster", r.Cluster},
		{"oldest", r.Oldest.Format(time.RFC3339)},
		{"newest", r.Newest.Format(time.RFC3339)},
		{"previewed", r.At},
		{"revision", r.Revision},
	}, header, rows)
}

// rows returns the table of prefixes. If short is set, it formats sizes with units, and keeps only
// the maxPrefixes prefixes with the most changes or, among those, the most data.
func (r *previewResult) rows(short bool) (header []string, rows [][]string) {
	header = []string{"prefix", "keys", "size"}
	if r.Compared {
		header = append(header, "added since", "changed since", "gone since")
	}
	add := func(s *putback.PrefixSummary, name string) {
		row := []string{name, fmt.Sprint(s.Keys), fmt.Sprint(s.Size)}
		if short {
			row[2] = humanize.Bytes(uint64(s.Size))
		}
		if r.Compared {
			row = append(row, fmt.Sprint(s.Added), fmt.Sprint(s.Changed), fmt.Sprint(s.Gone))
		}
		rows = append(rows, row)
	}
	shown := r.Prefixes
	if short && len(shown) > maxPrefixes {
		differences := func(s *putback.PrefixSummary) int64 { return s.Added + s.Changed + s.Gone }
		shown = slices.Clone(shown)
		slices.SortStableFunc(shown, func(a, b *putback.PrefixSummary) int {
			return cmp.Or(cmp.Compare(differences(b), differences(a)), cmp.Compare(b.Size, a.Size))
		})
		shown = shown[:maxPrefixes]
	}
	for _, s := range shown {
		add(s, cmp.Or(browse.Escape(s.Prefix), "(no prefix)"))
	}
	add(&r.Total, "all")
	return header, rows
}
