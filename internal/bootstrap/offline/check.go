package offline

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// Severity classifies a finding.
type Severity string

// The severities of findings.
const (
	// SeverityError means that the member would not start, or would serve incorrect data.
	SeverityError Severity = "error"
	// SeverityWarning means that the member would start, but an operator should investigate.
	SeverityWarning Severity = "warning"
	// SeverityNote is informational.
	SeverityNote Severity = "note"
)

// Finding is one problem or observation from a check.
type Finding struct {
	Severity Severity `json:"weight"`
	Where    string   `json:"where"` // a file, a directory or a database bucket
	Problem  string   `json:"problem"`
	Remedy   string   `json:"remedy,omitempty"`
}

// Report is the result of a check.
type Report struct {
	Database  string    `json:"database"`
	WAL       string    `json:"log,omitempty"` // empty if only a database file was checked
	Member    string    `json:"member,omitempty"`
	Cluster   string    `json:"cluster,omitempty"`
	Members   int       `json:"members"`
	Version   string    `json:"version,omitempty"` // storage version
	Revision  int64     `json:"revision"`
	Compacted int64     `json:"compacted"`
	Keys      int       `json:"keys"`
	Rows      int64     `json:"rows"` // rows in the key bucket
	Leases    int       `json:"leases"`
	Size      int64     `json:"size"`
	Applied   uint64    `json:"applied"` // the database's consistent index
	First     uint64    `json:"first,omitempty"`
	Last      uint64    `json:"last,omitempty"`
	Commit    uint64    `json:"commit,omitempty"`
	Findings  []Finding `json:"findings"`
}

// Intact reports whether a member could start from the checked files and serve correct data.
func (r *Report) Intact() bool {
	return !slices.ContainsFunc(r.Findings, func(f Finding) bool { return f.Severity == SeverityError })
}

func (r *Report) add(severity Severity, where, remedy, format string, args ...any) {
	r.Findings = append(r.Findings, Finding{Severity: severity, Where: where, Problem: fmt.Sprintf(format, args...), Remedy: remedy})
}

// Remedies that several findings share.
const (
	remedyReplace = "keep a copy of the files; then fetch the data from the other members if they are healthy " +
		"(kvd member rejoin), or restore a snapshot (kvd snapshot restore)"
	remedyNewSnapshot = "take another snapshot"
	remedyVersion     = "find out which version wrote the file; an intermediate version can restore a snapshot"
)

// CheckFile checks a snapshot or the database of a stopped member. Damage is reported as findings.
// An error means that the check could not run.
func CheckFile(ctx context.Context, path string, o Options) (*Report, error) {
	c := &checker{Report: Report{Database: path}, options: &o, remedy: remedyNewSnapshot}
	if err := c.checkDatabase(ctx); err != nil {
		return nil, err
	}
	switch err := VerifyDigest(path, &o); {
	case errors.Is(err, ErrDigest):
		c.add(SeverityError, path, remedyNewSnapshot, "%v", ErrDigest)
	case errors.Is(err, ErrNoDigest) && !c.Intact(): // the digest was probably lost to the same truncation
	case errors.Is(err, ErrNoDigest):
		c.add(SeverityNote, path, "", "%v: the file is a copied database, not a saved snapshot", ErrNoDigest)
	case err != nil:
		return nil, err
	}
	return &c.Report, nil
}

// CheckMember checks the WAL and the database of a stopped member, and that they are consistent
// with each other.
func CheckMember(ctx context.Context, at bootstrap.Options, o Options) (*Report, error) {
	old, err := lockMember(ctx, at, o.Timeout)
	if err != nil {
		return nil, err
	}
	defer old.Release()
	if len(old.Paths) == 0 {
		return nil, fmt.Errorf("%s: the directory contains no member (%w)", at.DataDir, os.ErrNotExist)
	}
	paths := at.Paths()
	c := &checker{Report: Report{Database: paths.Database, WAL: paths.Log}, options: &o, remedy: remedyReplace}
	if err := c.checkWAL(); err != nil {
		return nil, err
	}
	if err := c.checkMemberDatabase(ctx, paths); err != nil {
		return nil, err
	}
	c.checkWALMatchesDatabase(paths)
	c.checkOtherFiles(paths)
	return &c.Report, nil
}

// lockMember locks a member's data directory. It waits at most the given time for other processes
// to release the directory.
func lockMember(ctx context.Context, at bootstrap.Options, wait time.Duration) (old *bootstrap.OldMember, err error) {
	err = retryWhileLocked(ctx, wait, datadir.ErrHeld, func() error {
		old, err = bootstrap.Inspect(at)
		return err
	})
	return old, err
}

// retryWhileLocked retries the try callback for as long as it fails with the given lock error. It gives up
// when the wait has elapsed or ctx is canceled. A wait of 0 means no limit.
func retryWhileLocked(ctx context.Context, wait time.Duration, held error, try func() error) error {
	return clock.Backoff{Delay: lockRetryInterval, Limit: wait}.Retry(ctx, func(time.Duration) (bool, error) {
		err := try()
		return errors.Is(err, held), err
	})
}

// lockRetryInterval is the time between attempts to acquire a lock.
const lockRetryInterval = 50 * time.Millisecond

// checkMemberDatabase checks the member's database, or reports that it is missing.
func (c *checker) checkMemberDatabase(ctx context.Context, paths bootstrap.Paths) error {
	_, err := os.Stat(paths.Database)
	if errors.Is(err, os.ErrNotExist) {
		if c.health != nil && c.health.Start.Index == 0 {
			c.add(SeverityWarning, paths.Database, "start the member: it rebuilds the database from the WAL, which is complete",
				"it is missing")
			return nil
		}
		c.add(SeverityError, paths.Database, remedyReplace, "it is missing, and the WAL does not go back to the first entry")
		return nil
	}
	return c.checkDatabase(ctx)
}

// checkWALMatchesDatabase checks that the WAL continues where the database ends.
func (c *checker) checkWALMatchesDatabase(paths bootstrap.Paths) {
	h := c.health
	if h == nil || !c.read {
		return
	}
	at := c.consistent
	switch {
	case at.Index < h.Start.Index:
		if vfs.Exists(paths.ReceivedSnapshot(h.Start.Index)) {
			c.add(SeverityNote, paths.ReceivedSnapshot(h.Start.Index), "start the member",
				"this snapshot from the leader has not yet replaced the database")
			return
		}
		c.add(SeverityError, paths.Database, "put the newer database back; otherwise "+remedyReplace,
			"it ends at entry %d, but the replay of the WAL starts after entry %d; "+
				`"kvd wal dump" shows whether the WAL still has the entries in between`, at.Index, h.Start.Index)
	case at.Index > h.Last:
		c.add(SeverityError, paths.Log, "if the power failed while etcd was running here, start etcd once more; "+
			"otherwise put the complete WAL back; failing that, "+remedyReplace,
			"the database holds entries up to %d, but the WAL ends at %d: acknowledged entries are missing", at.Index, h.Last)
	default:
		pairing := bootstrap.Pairing{
			Database: member.Position{Index: at.Index, Revision: c.Revision}, DatabaseTerm: at.Term,
			LogStart: h.Start.Index, Origins: paths.Origins(h.Identity),
		}
		pairing.LogTerm, _ = h.Term(at.Index) // both indexes are in the WAL
		pairing.LastTerm, _ = h.Term(h.Last)
		if c.Revision == 0 { // the keys are unreadable, which has already been reported
			pairing.Origins = bootstrap.Origins{}
		}
		if err := pairing.Mismatch(); err != nil {
			c.add(SeverityError, paths.Database, paths.Remedy(), "it does not belong to the same member as the WAL in %s: %v",
				paths.Log, err)
		}
	}
	ownsWAL := func(m member.Member) bool { return uint64(m.ID) == h.Identity.Member }
	if at.Index > 0 && len(c.members) > 0 && !slices.ContainsFunc(c.members, ownsWAL) {
		c.add(SeverityWarning, paths.Database, "if the member was removed from its cluster, delete its data; "+
			"otherwise check that the WAL and the database belong to the same member",
			"the WAL belongs to member %s, which is not among the members of the cluster", member.ID(h.Identity.Member))
	}
}

// checkOtherFiles reports leftover files next to the WAL and the database, and sorts the findings
// by severity.
func (c *checker) checkOtherFiles(paths bootstrap.Paths) {
	snapDir := filepath.Dir(paths.Database)
	leftovers := map[string]string{
		filepath.Join(snapDir, "tmp*"):      "an unfinished temporary file; the next start removes it",
		filepath.Join(snapDir, "*.snap.db"): "a snapshot received from a leader; the next start installs or removes it",
		paths.Database + ".tmp.*":           "a leftover from a defragmentation; the next start removes it",
		filepath.Join(paths.Log, "*.broken"): "a copy of a WAL segment from before a repair; " +
			"remove it when you no longer need to inspect it",
	}
	for pattern, what := range leftovers {
		found, err := vfs.Glob(pattern)
		if err != nil {
			continue // the directory cannot be listed
		}
		for _, path := range found {
			c.add(SeverityNote, path, "", "%s", what)
		}
	}
	c.checkSnapFiles(snapDir)
	slices.SortStableFunc(c.Findings, func(a, b Finding) int { return severityRank(a.Severity) - severityRank(b.Severity) })
}

// checkSnapFiles checks the .snap files, which kvd writes only for etcd to read.
func (c *checker) checkSnapFiles(dir string) {
	found, err := vfs.Glob(filepath.Join(dir, "*.snap"))
	if err != nil {
		return // the directory cannot be listed
	}
	for _, path := range found {
		if err := wal.CheckSnap(path); err != nil {
			c.add(SeverityWarning, path, "remove it; only etcd 3.6 needs it, and the next Raft snapshot writes a new one", "%v", err)
		}
	}
}

func severityRank(s Severity) int {
	return slices.Index([]Severity{SeverityError, SeverityWarning, SeverityNote}, s)
}

// reasonOf returns the description of a database's damage, without the remedy.
func reasonOf(err error) string {
	if damage, ok := errors.AsType[*store.CorruptError](err); ok {
		return damage.Reason
	}
	return err.Error()
}
