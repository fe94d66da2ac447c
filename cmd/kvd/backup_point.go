package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/base/terminal"
)

// pointInTimeFlags are the flags that select a point in time in a backup.
type pointInTimeFlags struct {
	at         string
	revision   int64
	before     string
	generation string
	keyFile    string

	parsedAt backup.PointInTime // parsed only once, so that a relative time does not move
}

func (f *pointInTimeFlags) add(flags *pflag.FlagSet) {
	flags.Var(cli.NonEmpty(&f.at), "at",
		"Point in time, such as 2026-12-18T14:03:00Z, '2h ago' or the value that an earlier run printed (default: the newest)")
	flags.Int64Var(&f.revision, "revision", 0, "Use the point in time just after this revision was written")
	flags.Var(cli.NonEmpty(&f.before), "before", "Use the point in time just before an event: 'deleted KEY' or "+
		"'changed KEY'. A KEY that ends in / or * is a prefix. The search goes back from --at, or from the newest state")
	flags.StringVar(&f.generation, "generation", "", "Backup generation to read if the backup is ambiguous")
	flags.StringVar(&f.keyFile, "backup-key-file", "", "Key file of an encrypted backup")
}

// goal returns the point in time that the flags specify. With --before, it is where the backward
// search starts.
func (f *pointInTimeFlags) goal() (backup.PointInTime, error) {
	if _, err := restore.ParseChange(f.before); err != nil && f.before != "" {
		return backup.PointInTime{}, cli.Failf(cli.ExitBadArgs, "--before: %v", err)
	}
	switch {
	case f.revision < 0:
		return backup.PointInTime{}, cli.Failf(cli.ExitBadArgs, "--revision must be at least 1, but is %d", f.revision)
	case f.revision > 0 && f.at != "":
		return backup.PointInTime{}, cli.Failf(cli.ExitBadArgs,
			"--at and --revision both select a point in time; use only one of them")
	case f.at == "":
		return backup.PointInTime{Revision: f.revision, Generation: f.generation}, nil
	}
	var err error
	if f.parsedAt == (backup.PointInTime{}) {
		f.parsedAt, err = backup.ParsePointInTime(f.at)
	}
	goal := f.parsedAt
	// the number may also be a date without hyphens
	if _, number := strconv.ParseInt(f.at, 10, 64); err != nil && number == nil {
		err = fmt.Errorf("%w; to select a revision, use --revision", err)
	}
	switch {
	case err != nil:
		return goal, cli.Failf(cli.ExitBadArgs, "--at: %v", err)
	case goal.Generation == "":
		goal.Generation = f.generation
	case f.generation != "" && f.generation != goal.Generation:
		return goal, cli.Failf(cli.ExitBadArgs,
			"--at selects generation %s, but --generation selects another; use only one of them", goal.Generation)
	}
	return goal, nil
}

// list validates the flags and lists the backup at target.
func (f *pointInTimeFlags) list(ctx context.Context, target string) (*backup.History, error) {
	if _, err := f.goal(); err != nil {
		return nil, err
	}
	return backup.OpenWithKeyFile(ctx, target, f.keyFile)
}

// backupCatchUp is how long a restore waits for the backup to reach the cluster's revision.
const backupCatchUp = 30 * time.Second

// endsAtLatest reports whether the flags select the backup's latest state, or search back from it.
func (f *pointInTimeFlags) endsAtLatest() bool {
	return f.at == "" && f.revision == 0 && f.generation == ""
}

// catchUp returns a listing of the backup that has reached the revision of its running cluster. A
// search in a backup that lacks the accident would find an earlier change, and older values.
func (f *pointInTimeFlags) catchUp(
	ctx context.Context, t *tool, target string, listed *backup.History, revision int64,
) (*backup.History, error) {
	if restore.LatestRevision(listed) >= revision {
		return listed, nil
	}
	list := func() (*backup.History, error) { return f.list(ctx, target) }
	history, err := restore.AwaitRevision(ctx, list, revision, backupCatchUp, func(e *restore.BehindError) {
		fmt.Fprintf(t.errs, "Waiting for up to %s: %v.\n", backupCatchUp, e)
	})
	if behind, ok := errors.AsType[*restore.BehindError](err); ok {
		err = fmt.Errorf("%w, so the backup may lack the change that you are looking for; nothing has been changed. "+
			"\"kvctl status\" shows why the backup is behind. "+
			"To use the backup as it is, add --revision %d", err, behind.Backup)
	}
	return history, err
}

// staleAfter is the age at which a backup is reported as stale. Even an idle cluster uploads a
// heartbeat every minute.
const staleAfter = 5 * time.Minute

// find returns the point in time that the flags select, and the candidates that --before found. It
// reports its choice on standard error.
func (f *pointInTimeFlags) find(
	ctx context.Context, t *tool, h *backup.History, reader *restore.Reader,
) (goal backup.PointInTime, found restore.Candidates, err error) {
	if goal, err = f.goal(); err != nil {
		return goal, found, err
	}
	plan, err := restore.NewPlan(ctx, h, goal)
	if overlap, ok := errors.AsType[*backup.OverlapError](err); ok && t.interactive() {
		goal.Generation, err = promptGeneration(ctx, t, overlap)
		if err == nil {
			plan, err = restore.NewPlan(ctx, h, goal)
		}
	}
	if err != nil {
		return goal, found, err
	}
	if end := plan.Span().To; f.at == "" && f.revision == 0 && t.now().Sub(end) > staleAfter {
		fmt.Fprintf(t.errs, "The backup ends %s, at %s. If the cluster ran after that, its later changes are missing "+
			"from this backup.\n",
			humanize.RelTime(end, t.now(), "ago", ""), end.Format(time.RFC3339))
	}
	if f.before == "" {
		return goal, found, nil
	}
	change, err := restore.ParseChange(f.before)
	if err == nil {
		found, err = reader.Before(ctx, change, goal)
	}
	if err != nil {
		return goal, found, err
	}
	reportFound(t.errs, change, found)
	return found.All[found.Chosen].Before, found, nil
}

// interactive reports whether the user can be prompted.
func (t *tool) interactive() bool {
	return t.terminal && terminal.IsTerminal(t.in)
}

// promptGeneration lets the user choose among overlapping generations.
func promptGeneration(ctx context.Context, t *tool, overlap *backup.OverlapError) (string, error) {
	fmt.Fprintf(t.errs, "Note: %s.\n", overlap)
	name, err := cli.Ask(ctx, t.in, t.errs, "Which generation belongs to the real cluster? Type its name: ")
	if err != nil {
		return "", err
	}
	if !slices.ContainsFunc(overlap.Spans, func(s backup.Span) bool { return s.Generation == name }) {
		return "", fmt.Errorf("%q is not one of these generations; nothing has been changed", name)
	}
	return name, nil
}

// candidate is a point in time that matches --before. Its JSON field names differ from those of the
// enclosing object, because scripts grep for those.
type candidate struct {
	At       string    `json:"at"`
	Time     time.Time `json:"time"`
	Revision int64     `json:"first_revision"`
	Keys     int       `json:"changes"`
	Mass     bool      `json:"mass"`
	Chosen   bool      `json:"chosen"`
}

// maxCandidates is the number of mass deletions, and of ordinary deletions, that are shown. The
// chosen candidate is always shown.
const maxCandidates = 4

// shortlist returns the newest mass deletions and the newest ordinary deletions, newest first.
func shortlist(found restore.Candidates) (all []candidate) {
	shown := map[bool]int{}
	for i, f := range found.All {
		shown[f.Mass]++
		if shown[f.Mass] <= maxCandidates || i == found.Chosen {
			all = append(all, candidate{f.Before.String(), f.First, f.Revision, f.Changes, f.Mass, i == found.Chosen})
		}
	}
	return all
}

// reportFound prints the result of a search.
func reportFound(to io.Writer, change restore.Change, found restore.Candidates) {
	chosen := found.All[found.Chosen]
	keys := fmt.Sprintf("%q", chosen.Key)
	what := "changed"
	if chosen.Changes > 1 {
		keys = fmt.Sprintf("%d keys, starting with %s,", chosen.Changes, keys)
	}
	if change.Deleted {
		what = "deleted"
	}
	fmt.Fprintf(to, "Found: %s %s by revision %d at %s. To search further back add --at %s.\n",
		keys, what, chosen.Revision, chosen.First.Format(time.RFC3339), chosen.Before)
	if len(found.All) == 1 {
		return
	}
	fmt.Fprintln(to, "Candidates, newest first. To use another one, replace --before with its --at:")
	for _, c := range shortlist(found) {
		mark, kind := " ", "ordinary"
		if c.Chosen {
			mark = "*"
		}
		if c.Mass {
			kind = "at once"
		}
		fmt.Fprintf(to, "%s %s  revision %-10d %7d %s, %-8s  --at %s\n",
			mark, c.Time.Format(time.RFC3339), c.Revision, c.Keys, what, kind, c.At)
	}
}

// reportSkipped prints the damaged and stray files that a restore skipped.
func reportSkipped(to io.Writer, h *backup.History) {
	for _, damage := range h.Damaged {
		fmt.Fprintf(to, "%s. Other backup objects with the same data were used instead.\n", damage)
	}
	for _, stray := range h.Strays {
		fmt.Fprintf(to, "%s is named like a backup object, but was ignored: %s.\n", stray.Object, stray.Reason)
	}
}

// pastDatabase is a backup at a point in time, open for reading.
type pastDatabase struct {
	*restore.Database
	history    *backup.History // nil for a snapshot file
	candidates []candidate
}

// open reads the point in time that the flags select.
func (f *pointInTimeFlags) open(ctx context.Context, t *tool, h *backup.History, reader *restore.Reader) (*pastDatabase, error) {
	defer reportSkipped(t.errs, h)
	goal, found, err := f.find(ctx, t, h, reader)
	if err != nil {
		return nil, err
	}
	database, err := reader.At(ctx, goal)
	return &pastDatabase{database, h, shortlist(found)}, err
}

// read builds the selected database in a temporary file and calls do with it.
func (f *pointInTimeFlags) read(ctx context.Context, t *tool, h *backup.History, do func(*pastDatabase) error) error {
	dir := restore.TempDir()
	reader := restore.NewReader(h, dir)
	reader.OnePoint = f.before == ""
	reader.Progress = t.fileOptions().Progress
	defer reader.Close() //nolint:errcheck // the database is discarded
	defer restore.TuneGC()()
	opened, err := f.open(ctx, t, h, reader)
	if err != nil {
		return restore.ExplainTempSpace(err, dir)
	}
	return do(opened)
}

// rebuild writes the database that the flags select to path. The caller copies it into the new
// member.
func (f *pointInTimeFlags) rebuild(ctx context.Context, t *tool, h *backup.History, path string) (rebuilt restore.Rebuilt, err error) {
	defer restore.TuneGC()()
	defer reportSkipped(t.errs, h)
	reader := restore.NewReader(h, filepath.Dir(path))
	reader.Progress = t.fileOptions().Progress
	goal, _, err := f.find(ctx, t, h, reader)
	if err = errors.Join(err, reader.Close()); err != nil {
		return rebuilt, err
	}
	return restore.Rebuild(ctx, h, goal, path, reader.Progress)
}
