package ship

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"kvd/internal/backup"
	"kvd/internal/systemd"
)

// faultKind classifies how a target differs from what was uploaded. The values are metric labels.
type faultKind string

const (
	wiped           faultKind = "wiped"            // nothing restorable is left
	snapshotMissing faultKind = "snapshot-missing" // the newest snapshot is missing
	logGap          faultKind = "gap"              // entries after the newest snapshot are missing
	secondWriter    faultKind = "second-writer"    // a copy of the cluster writes to the same target
)

// fault describes a loss of objects at a target.
type fault struct {
	kind            faultKind
	description     string
	restorableUntil time.Time // newest time that the generation can still restore; zero if none
}

// faults tracks the unresolved faults of a target, and reports changes in the logs and metrics.
type faults struct {
	metrics targetMetrics
	log     *slog.Logger

	loss         *fault // nil if no objects are lost
	secondWriter bool
	quiet        int // consecutive audits that have seen no second writer
}

func (f *faults) any() bool { return f.loss != nil || f.secondWriter }

// findLoss returns the fault that prevents a restore from snapshot up to index, or nil if there is
// none.
func findLoss(g *backup.Generation, snapshot backup.Object, index uint64) *fault {
	if at := indexOf(g.Snapshots, snapshot); at < 0 || g.Snapshots[at].Size != snapshot.Size {
		rest := *g
		rest.Remove(snapshot)
		description := fmt.Sprintf("%s is missing or does not have the %d bytes that were uploaded", snapshot, snapshot.Size)
		return &fault{snapshotMissing, description, rest.RestorableUntil()}
	}
	segments, err := g.Chain(snapshot, index, 0)
	if gap, ok := errors.AsType[*backup.GapError](err); ok {
		return &fault{logGap, fmt.Sprintf("entries %d to %d are missing after %s", gap.First, gap.Last, gap.Before), gap.Before.Time}
	}
	if end := backup.LastOf(snapshot, segments); end.Last < index {
		return &fault{logGap, fmt.Sprintf("entries %d to %d are missing after %s", end.Last+1, index, end), end.Time}
	}
	return nil
}

// indexOf returns the position of the object that has the same name as obj, or -1.
func indexOf(all []backup.Object, obj backup.Object) int {
	return slices.IndexFunc(all, func(other backup.Object) bool { return other.Last == obj.Last && other.Name() == obj.Name() })
}

func (f *faults) raiseLoss(loss *fault) {
	if f.loss == nil {
		f.loss = loss
		f.metrics.fault[loss.kind].Set(1)
		f.log.Error("the backup has LOST OBJECTS; uploading a new snapshot, with backoff if losses repeat. "+
			"Find out what removed them, such as a bucket lifecycle rule; "+
			"'kvd backup list' shows which points in time can still be restored", systemd.Message(systemd.MessageBackupError),
			slog.String("kind", string(loss.kind)), slog.String("error", loss.description))
	}
	f.metrics.lastFault[f.loss.kind].SetToCurrentTime()
	f.metrics.setNewest(loss.restorableUntil)
}

// clearLoss records that the target can restore the current state again, starting from snapshot.
func (f *faults) clearLoss(snapshot backup.Object) {
	if f.loss != nil {
		f.metrics.fault[f.loss.kind].Set(0)
		f.loss = nil
		f.log.Info("the backup is complete again from its newest snapshot onward", "snapshot", snapshot.Name())
	}
}

func (f *faults) raiseSecondWriter(generation, evidence string) {
	if !f.secondWriter {
		f.log.Error("a SECOND WRITER is uploading to this backup: either a copy of this cluster, "+
			"or the cluster that this one was copied from. Stop the copy, or set its backup to another location. "+
			"Until then, nothing is verified or removed, and a restore asks which generation to use",
			systemd.Message(systemd.MessageBackupError),
			slog.String("kind", string(secondWriter)), slog.String("generation", generation), slog.String("error", evidence))
	}
	f.secondWriter = true
	f.quiet = 0
	f.metrics.fault[secondWriter].Set(1)
	f.metrics.lastFault[secondWriter].SetToCurrentTime()
}

// clearSecondWriter records that the second writer has stopped and that the given generation is the
// newest.
func (f *faults) clearSecondWriter(generation string) {
	if f.secondWriter {
		f.secondWriter = false
		f.metrics.fault[secondWriter].Set(0)
		f.log.Info("the second writer of the backup has stopped", "generation", generation)
	}
}

func (f *faults) reset() {
	*f = faults{metrics: f.metrics, log: f.log}
	for _, gauge := range f.metrics.fault {
		gauge.Set(0)
	}
}

const minRepairPause = 5 * time.Minute

// RepairLimiter limits how often a loss of objects causes a snapshot. The first repair is immediate, and
// the pause after each one doubles until the losses stop. The zero value is ready, and is safe for
// concurrent use.
type RepairLimiter struct {
	mu    sync.Mutex
	last  time.Time
	pause time.Duration
}

// allow reports whether a repair may start now, and counts it if so.
func (l *RepairLimiter) allow() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch since := time.Since(l.last); {
	case since < l.pause:
		return false
	case since > 2*maxSnapshotPause:
		l.pause = minRepairPause
	default:
		l.pause = min(2*l.pause, maxSnapshotPause)
	}
	l.last = time.Now()
	return true
}
