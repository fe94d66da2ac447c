package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/bootstrap"
	"kvd/internal/offline"
)

// momentFlags say which moment of a backup is meant.
type momentFlags struct {
	at       string
	revision int64
	before   string
	keyFile  string
}

func (m *momentFlags) add(flags *pflag.FlagSet) {
	flags.StringVar(&m.at, "at", "", "The moment, like 2026-12-18T14:03:00Z, or as another run printed it (default: the newest)")
	flags.Int64Var(&m.revision, "revision", 0, "The moment right after this revision was written")
	flags.StringVar(&m.before, "before", "", "The moment right before 'deleted KEY' or 'changed KEY', searched back from the newest one or --at; a KEY that ends in / or * stands for all that begin so")
	flags.StringVar(&m.keyFile, "backup-key-file", "", "File with the key of an encrypted backup")
}

func newRestoreCommand(t *tool) *cobra.Command {
	f, m, p := &restoreFlags{}, &momentFlags{}, &previewFlags{}
	cmd := &cobra.Command{
		Use:   "restore <target> --data-dir {output dir} [options]",
		Short: "Makes a member of a new cluster out of a continuous backup, as of any moment",
		Long: `Makes the data directory of a member that begins a new cluster with the data that
the backed-up cluster had at a moment: the newest, one of the past (--at), right
after a revision was written (--revision), or right before a key was deleted or
changed (--before). The target is what the option "backup" of that cluster names.

--preview says what the backup holds and what would be restored, by prefix, and
writes nothing. With --endpoints it compares that with a cluster that runs.

For a cluster of several members run it once for each, with the same
--initial-cluster and the same moment, which the first run prints; then start all of
them. As with "kvd snapshot restore", the revision is raised for clients that have
seen later ones.

A part of the backup that is lost or damaged is named, and an earlier moment
offered. The database is first made in a directory beside the member's, which takes as
much space again for as long as the command runs.`,
		Example: `  kvd restore s3://backups/kvd --preview
  kvd restore s3://backups/kvd --preview --endpoints https://10.0.0.1:2379
  kvd restore s3://backups/kvd --at 2026-12-18T14:03:00Z --data-dir /var/lib/kvd
  kvd restore s3://backups/kvd --before 'deleted /registry/secrets/' --data-dir /var/lib/kvd
  kvd restore file:///mnt/backup --revision 81234 --data-dir test --bump-revision=0`,
		Run: t.run(func(cmd *cobra.Command, args []string) error { return runRestore(t, cmd, f, m, p, args) }),
	}
	t.addFileFlags(cmd)
	f.addMemberFlags(cmd)
	flags := cmd.Flags()
	flags.Uint64Var(&f.bump, "bump-revision", defaultBump, "How much to increase the latest revision after restore; 0: not at all, and nothing is marked as compacted")
	m.add(flags)
	p.add(flags)
	return cmd
}

// goal returns the moment that the flags name.
func (m *momentFlags) goal() (backup.Goal, error) {
	switch {
	case m.revision < 0:
		return backup.Goal{}, cli.Failf(cli.ExitBadArgs, "--revision must be 1 or more, and is %d", m.revision)
	case m.revision > 0 && m.at != "":
		return backup.Goal{}, cli.Failf(cli.ExitBadArgs, "--at and --revision each name a moment; give one of them")
	case m.at == "":
		return backup.Goal{Revision: m.revision}, nil
	}
	goal, err := backup.ParseGoal(m.at)
	if _, number := strconv.ParseInt(m.at, 10, 64); err != nil && number == nil { // or a date without hyphens
		err = fmt.Errorf("%w; a revision is given with --revision", err)
	}
	if err != nil {
		return goal, cli.Failf(cli.ExitBadArgs, "--at: %v", err)
	}
	return goal, nil
}

// moment is a moment of a backup, as a database in a directory of its own.
type moment struct {
	backup.Rebuilt
	history  *backup.History
	database string
}

// open makes the database of the moment that the flags name in a directory.
func (m *momentFlags) open(ctx context.Context, t *tool, target, scratch string, progress func(string, int64, int64)) (_ *moment, err error) {
	goal, err := m.goal()
	if err != nil {
		return nil, err
	}
	keys, err := backup.ReadKeys(m.keyFile)
	if err != nil {
		return nil, err
	}
	history, err := backup.Open(ctx, target, keys)
	if err != nil {
		return nil, err
	}
	defer func() {
		for _, damage := range history.Damaged {
			fmt.Fprintf(t.errs, "%s. Other parts of the backup have the same, and took its place.\n", damage)
		}
	}()
	if m.before != "" {
		if goal, err = search(ctx, t, history, scratch, m.before, goal, progress); err != nil {
			return nil, err
		}
	}
	plan, err := history.Plan(ctx, goal)
	if err != nil {
		return nil, err
	}
	defer collectSeldom()()
	made := &moment{history: history, database: filepath.Join(scratch, "db")}
	made.Rebuilt, err = plan.Rebuild(ctx, made.database, progress)
	return made, err
}

// read makes that database where it is needed only for a while, and calls do with it.
func (m *momentFlags) read(ctx context.Context, t *tool, target string, progress func(string, int64, int64), do func(*moment, *backup.Database) error) error {
	scratch, err := makeTemp("", "kvd-restore-*")
	if err != nil {
		return err
	}
	defer os.RemoveAll(scratch) //nolint:errcheck // its name says what it is
	made, err := m.open(ctx, t, target, scratch, progress)
	if err != nil {
		return err
	}
	database, err := made.history.OpenDatabase(made.database)
	if err != nil {
		return err
	}
	return errors.Join(do(made, database), database.Close())
}

// collectSeldom lets garbage gather while a database is made, 60 MiB and a quarter of what lives: a small
// heap would be collected again and again. The collector counts what is reserved here as part of the heap, but
// as nobody writes to it, it takes no memory.
func collectSeldom() (end func()) {
	percent, reserved := debug.SetGCPercent(25), []byte(nil)
	if os.Getenv("GOMEMLIMIT") == "" { // which would count it, too
		reserved = make([]byte, 240<<20)
	}
	return func() {
		runtime.KeepAlive(reserved)
		reserved = nil
		debug.SetGCPercent(percent)
		debug.FreeOSMemory() // the files need it next
	}
}

// search returns the moment right before a change, and says what it has found.
func search(ctx context.Context, t *tool, h *backup.History, scratch, before string, until backup.Goal, progress func(string, int64, int64)) (backup.Goal, error) {
	change, err := backup.ParseChange(before)
	if err != nil {
		return until, cli.Failf(cli.ExitBadArgs, "--before: %v", err)
	}
	found, err := h.Before(ctx, scratch, change, until, progress)
	if err != nil {
		return until, err
	}
	keys := fmt.Sprintf("%q", found.Key)
	if found.Changes > 1 {
		keys = fmt.Sprintf("%d keys, %s the first,", found.Changes, keys)
	}
	what := "changed"
	if change.Deleted {
		what = "deleted"
	}
	fmt.Fprintf(t.errs, "Found: %s %s by revision %d at %s. To search further back add --at %s.\n",
		keys, what, found.Revision, found.First.Format(time.RFC3339), found.Before)
	return found.Before, nil
}

func runRestore(t *tool, cmd *cobra.Command, f *restoreFlags, m *momentFlags, p *previewFlags, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "restore requires exactly one argument, where the backup lies")
	}
	if info, err := os.Stat(strings.TrimPrefix(args[0], "file://")); err == nil && info.Mode().IsRegular() {
		return cli.Failf(cli.ExitBadArgs, "%s is a file, and a continuous backup is a directory or a bucket; of a snapshot \"kvd snapshot restore\" makes a member", args[0])
	}
	r := offline.Restore{Bump: f.bump, Unverified: true} // the backup has digests of its own
	if err := errors.Join(t.checkFormat(), f.memberOptions(&r.Member), p.check()); err != nil {
		return err
	}
	o, err := t.fileOptions()
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGINT)
	defer stop()
	if p.preview {
		return givenUp(m.read(ctx, t, args[0], o.Progress, func(made *moment, database *backup.Database) error {
			return preview(ctx, t, made, database, p)
		}))
	}
	if err := bootstrap.MayCreate(ctx, r.Member); err != nil { // to fetch and make the database may take minutes
		return err
	}
	var made *moment
	var outcome offline.Outcome
	err = besideMember(r.Member.DataDir, func(scratch string) (err error) {
		if made, err = m.open(ctx, t, args[0], scratch, o.Progress); err != nil {
			return err
		}
		r.Snapshot = made.database
		outcome, err = r.Run(ctx, o)
		return err
	})
	if err != nil {
		return givenUp(err)
	}
	r.Snapshot = args[0]
	reportRestored(t, &r, outcome, "moment (--at "+made.Moment.String()+")")
	if outcome.Cluster.String() != made.history.Cluster {
		fmt.Fprintf(t.errs, "Is it to be backed up, too, set backup to another place on its members, like %s: this one stays with the old cluster.\n", backup.Beside(args[0]))
	}
	return nil
}

// givenUp says of an error whether a person has ended a restore.
func givenUp(err error) error {
	if errors.Is(err, context.Canceled) {
		return errors.New("given up; nothing has been changed")
	}
	return err
}

// besideMember calls do with a directory on the disk that the member's data is going to be on, and removes it.
func besideMember(dataDir string, do func(scratch string) error) error {
	scratch, err := bootstrap.NewScratch(dataDir)
	if err != nil {
		return err
	}
	defer scratch.Remove() //nolint:errcheck // its name says what it is, and the next restore removes it
	return scratch.Explain(do(scratch.Path))
}

// makeTemp makes a directory for a database within another one. If that is not said it is where large
// temporary files go: /tmp is often in memory.
func makeTemp(in, pattern string) (string, error) {
	if in == "" && os.Getenv("TMPDIR") == "" {
		if dir, err := os.MkdirTemp("/var/tmp", pattern); err == nil {
			return dir, nil
		}
	}
	return os.MkdirTemp(in, pattern)
}
