package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/config"
	"kvd/internal/provision"
	"kvd/internal/state/member"
)

const recoverHelp = `Makes this host the only member of a working cluster, and prints the command with
which the other hosts join it. The command first checks the state of the other
members. It then shows its plan and asks for confirmation. It stops and starts the service, and deletes
no data. If it is interrupted, run it again.

Without --from, it recovers from the permanent loss of quorum and keeps this
member's data. It changes nothing if the cluster has quorum, if its backup is still
growing, or if another running member has newer data. It first waits until the
backup's latest upload is 90 seconds old.

With --from, it restores a continuous backup or a snapshot file as a new cluster,
with a new ID. It verifies the source before it moves this host's data aside. On a
host without cluster settings, it also creates a CA, like "kvd cluster create". It
changes nothing if the old cluster has quorum, unless --replace names that cluster.

Without --at or --revision, it first waits for the backup to catch up with any
running cluster. It stops without changes if this host, a running member or another
backup target of this host has newer writes.

In both cases, the revision rises, all earlier members count as removed, and the
backup continues in its target. A host that has no cluster settings and no "backup"
option continues the backup that it restores. For a drill, set backup = [] first.

In a container, the command reads the member's KVD_ variables. Stop the member
first, and start it within 15 minutes afterward.`

func newClusterRecoverCommand(t *tool) *cobra.Command {
	o := newClusterOptions()
	point := &pointInTimeFlags{}
	var from, replace string
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Recovers a cluster from quorum loss or from a backup",
		Long:  recoverHelp,
		Example: `  kvd cluster recover
  kvd cluster recover --from s3://backups/kvd
  kvd cluster recover --from /var/backups/kvd.db
  kvd cluster recover --from s3://backups/kvd --at 2026-12-18T14:03:00Z --replace 7d3f0c1a9be24e55`,
		Args: cobra.NoArgs,
		Run: t.run(func(cmd *cobra.Command, _ []string) error {
			if from == "" && (cmd.Flags().Changed("from") || replace != "" || *point != pointInTimeFlags{}) {
				return cli.Fail(config.ExitStatus, errors.New("--from must name the backup or snapshot to restore"))
			}
			ctx, stop := cli.InterruptContext()
			defer stop()
			ctx = t.reportingDelays(ctx)
			c := interruptibleConsole{o.console(t), ctx}
			if from == "" {
				return explainInterruption(withPlanStatus(provision.Recover(ctx, &o.Options, c)))
			}
			source, err := recoverySource(t, from, replace, point)
			if err != nil {
				return cli.Fail(config.ExitStatus, err)
			}
			return explainInterruption(withPlanStatus(provision.Restore(ctx, &o.Options, source, c)))
		}),
	}
	flags := cmd.Flags()
	flags.StringVar(&from, "from", "", "URL of a continuous backup, or path of a snapshot file, to restore")
	flags.StringVar(&replace, "replace", "", "With --from: ID of the running cluster to shut down and replace")
	point.add(flags)
	o.bind(cmd, "default: the configured address, a new one on its interface, or the address of the default route")
	flags.Lookup("yes").Usage = "Do not ask for confirmation"
	_ = flags.MarkHidden("ask") // The command always asks. This fails only for an unknown flag.
	return cmd
}

// explainInterruption replaces the error of a step that Ctrl-C has interrupted.
func explainInterruption(err error) error {
	if errors.Is(err, context.Canceled) {
		return errors.New("interrupted; it is safe to run the command again, and necessary if it has already " +
			"stopped the service")
	}
	return err
}

// interruptibleConsole is a console whose confirmation prompt ends when the user presses Ctrl-C.
type interruptibleConsole struct {
	console
	ctx context.Context
}

// Confirm implements provision.Console.
func (c interruptibleConsole) Confirm() error {
	_, err := cli.UntilDone(c.ctx, func() (struct{}, error) { return struct{}{}, c.console.Confirm() })
	return explainCancel(err)
}

// recoverySource returns the source that the flags of "kvd cluster recover" describe.
func recoverySource(t *tool, from, replace string, point *pointInTimeFlags) (s provision.Source, err error) {
	s = provision.Source{Name: target.DisplayURL(from)}
	if replace != "" {
		id, err := member.ParseID(replace)
		if err != nil || id == 0 {
			return s, fmt.Errorf(`--replace: %q is not a cluster ID; "kvctl status" shows the ID`, replace)
		}
		s.Replace = member.ClusterID(id)
	}
	s.Files.Progress = t.fileOptions().Progress
	if path, is := t.snapshotFile(from); is {
		if *point != (pointInTimeFlags{}) {
			return s, fmt.Errorf("%s is a snapshot file, which holds a single point in time; "+
				"the flags that select one need a continuous backup", from)
		}
		info, err := os.Stat(path)
		if err != nil {
			return s, err
		}
		s.Selection = fmt.Sprint(info.Size(), info.ModTime().UnixNano())
		s.Fetch = func(context.Context, string, provision.RunningRevision) (provision.Fetched, error) {
			return provision.Fetched{Path: path, Time: info.ModTime()}, offline.VerifyDigest(path, &s.Files)
		}
		return s, nil
	}
	if err := target.Check(from); err != nil {
		return s, fmt.Errorf("--from names neither a snapshot file nor a continuous backup: %w", err)
	}
	s.Target = from
	if point.at == "" && point.revision == 0 {
		s.End = point.end
	}
	if point.keyFile != "" {
		s.KeyFile, err = filepath.Abs(point.keyFile)
		if err != nil {
			return s, err
		}
	}
	s.Selection = fmt.Sprintf("%q %d %q %q", point.at, point.revision, point.before, point.generation)
	s.Fetch = func(ctx context.Context, scratch string, running provision.RunningRevision) (provision.Fetched, error) {
		return fetchBackup(ctx, t, point, from, filepath.Join(scratch, "db"), running)
	}
	_, err = point.goal()
	return s, err
}

// end returns the last revision of the generation that the flags name, or else of the backup.
func (f *pointInTimeFlags) end(h *backup.History) int64 {
	for _, g := range h.Generations {
		if g.Name == f.generation {
			span, _ := g.Span()
			return span.ToRevision
		}
	}
	return restore.LatestRevision(h)
}

// fetchBackup builds the selected point in time of a continuous backup as a database at path.
func fetchBackup(
	ctx context.Context, t *tool, point *pointInTimeFlags, from, path string, running provision.RunningRevision,
) (provision.Fetched, error) {
	fetched := provision.Fetched{Path: path}
	history, err := point.list(ctx, from)
	if err != nil {
		return fetched, err
	}
	if point.endsAtLatest() {
		revision, err := running(ctx, history.Cluster)
		if err != nil {
			return fetched, fmt.Errorf("cannot check that the backup has the cluster's latest writes: %w; "+
				"try again, or add --revision %d to use the backup as it is", err, restore.LatestRevision(history))
		}
		history, err = point.catchUp(ctx, t, from, history, revision)
		if err != nil {
			return fetched, err
		}
	}
	fetched.End = point.end(history)
	if point.at == "" && point.revision == 0 { // A generation is no point in time.
		fetched.LatestRevision = fetched.End
	}
	fetched.Describe(history)
	_, err = point.rebuild(ctx, t, history, path)
	return fetched, err
}
