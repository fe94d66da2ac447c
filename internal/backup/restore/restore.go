// Package restore rebuilds a database from a continuous backup, as of any point in time.
//
// [NewPlan] selects the snapshot and the segments that lead to a point in time, and [Plan.Rebuild]
// replays them into a database file. A [Reader] serves keys from a replay, searches for changes
// and lists the history of a key.
// [Verify] runs a test restore. Package putback writes restored keys into a running cluster.
package restore

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"syscall"

	"kvd/internal/backup"
	"kvd/internal/storage/datadir"
)

// Rebuild writes the database at a point in time to path. It first checks that the disk can also hold the
// copy that becomes the member's database.
func Rebuild(ctx context.Context, h *backup.History, goal backup.PointInTime, path string, progress Progress) (Rebuilt, error) {
	plan, err := NewPlan(ctx, h, goal)
	if err == nil {
		err = plan.CheckSpace(ctx, filepath.Dir(path), 2)
	}
	if err != nil {
		return Rebuilt{}, err
	}
	return plan.Rebuild(ctx, path, progress)
}

// WithScratchDir passes the callback a temporary directory on the same disk as dataDir, and removes
// the directory afterward.
func WithScratchDir(dataDir string, do func(scratch string) error) error {
	scratch, err := datadir.NewScratch(dataDir)
	if err != nil {
		return err
	}
	defer scratch.Remove() //nolint:errcheck // the next restore removes a leftover directory
	return scratch.Explain(do(scratch.Path(".")))
}

// ExplainMemberSpace rewrites a disk-full error so that its remedy suits a restore. The original
// remedy is meant for a running member. It returns other errors unchanged.
func ExplainMemberSpace(err error, dataDir string) error {
	if !isNoSpace(err) {
		return err
	}
	reason := "the disk is full"
	if short, ok := errors.AsType[*NoSpaceError](err); ok {
		reason = short.Error()
	}
	return fmt.Errorf("not enough space in %s: %s. A restore needs twice the size of the database: "+
		"free some space, or choose another data directory; nothing has been changed", dataDir, reason)
}

// ExplainTempSpace adds a remedy to a disk-full error in the temporary directory dir. It returns other
// errors unchanged.
func ExplainTempSpace(err error, dir string) error {
	if isNoSpace(err) {
		return fmt.Errorf("not enough space in %s: %w; set TMPDIR to a directory on a larger disk", dir, err)
	}
	return err
}

// isNoSpace reports whether err means that a disk has too little free space.
func isNoSpace(err error) bool {
	_, foreseen := errors.AsType[*NoSpaceError](err)
	return foreseen || errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// TuneGC configures the garbage collector for building a database, and returns a function that
// reverts the change. A collection then starts after 24 MiB plus a quarter of the live heap have
// been allocated. Without the fixed 24 MiB, a small heap would be collected constantly. They are a
// quarter of a 96 MiB ballast, which counts as live heap but is never written and so uses no
// physical memory.
func TuneGC() (end func()) {
	percent := debug.SetGCPercent(25)
	reserved := []byte(nil)
	if os.Getenv("GOMEMLIMIT") == "" { // the ballast would count toward the limit
		reserved = make([]byte, 96<<20)
	}
	return func() {
		runtime.KeepAlive(reserved)
		reserved = nil
		debug.SetGCPercent(percent)
		debug.FreeOSMemory() // release memory for the page cache
	}
}

// Progress receives the current step of a long operation and how much of it is done. It may be nil.
type Progress func(step string, done, total int64)

func (p Progress) report(step string, done, total int64) {
	if p != nil {
		p(step, done, total)
	}
}
