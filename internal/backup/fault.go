package backup

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"kvd/internal/sd"
)

// faultKind is a way in which a target differs from what was sent there. Metrics have it as a label.
type faultKind string

const (
	wiped           faultKind = "wiped"            // nothing is left that could be restored
	snapshotMissing faultKind = "snapshot-missing" // the newest snapshot is gone
	logGap          faultKind = "gap"              // entries behind it are gone
	secondWriter    faultKind = "second-writer"    // a copy of the cluster sends there, too
)

// fault is such a difference.
type fault struct {
	kind            faultKind
	what            string
	restorableUntil time.Time // the newest moment that the generation still restores; zero: none
}

// faults are those of a target that are not mended yet. They outlast a session that ends to mend them.
type faults struct {
	loss  *fault // of parts; nil: none
	rival bool   // there is a second writer
	calm  int    // audits in a row that have seen nothing of one
}

func (f faults) any() bool { return f.loss != nil || f.rival }

// loss returns what keeps the generation from leading from a snapshot to an entry; nil if nothing does.
func (g *Generation) loss(snapshot Part, index uint64) *fault {
	named := func(p Part) bool { return p.name() == snapshot.name() }
	if at := slices.IndexFunc(g.Snapshots, named); at < 0 || g.Snapshots[at].Size != snapshot.Size {
		rest := Generation{Snapshots: slices.DeleteFunc(slices.Clone(g.Snapshots), named), Logs: g.Logs}
		return &fault{snapshotMissing, fmt.Sprintf("%s is gone, or has not the %d bytes that were sent", snapshot, snapshot.Size), rest.restorableUntil()}
	}
	logs, err := g.chain(snapshot, index, 0)
	if gap, ok := errors.AsType[*GapError](err); ok {
		return &fault{logGap, fmt.Sprintf("entries %d to %d are missing, behind %s", gap.First, gap.Last, gap.Before), gap.Before.Time}
	}
	end := snapshot
	if len(logs) > 0 {
		end = logs[len(logs)-1]
	}
	if end.Last < index {
		return &fault{logGap, fmt.Sprintf("entries %d to %d are missing, behind %s", end.Last+1, index, end), end.Time}
	}
	return nil
}

// raiseLoss tells of parts that are gone, unless the fault is nil, and has another snapshot sent.
func (s *session) raiseLoss(f *fault) {
	if f == nil {
		return
	}
	if s.faults.loss == nil {
		s.faults.loss = f
		s.metrics.fault[f.kind].Set(1)
		s.log.Error("the backup has LOST PARTS; another snapshot is sent at once. Find out what removed them, such as a rule of the bucket; "+
			"'kvd backup list' shows which moments are left", sd.Message(sd.MessageBackupFault), slog.String("kind", string(f.kind)), slog.String("error", f.what))
	}
	s.metrics.lastFault[s.faults.loss.kind].SetToCurrentTime()
	s.metrics.last.Set(seconds(f.restorableUntil))
	s.uploads.wanted = true
	s.forgetProof()
}

// clearLoss notes that the target leads from the newest snapshot to the present.
func (s *session) clearLoss() {
	if f := s.faults.loss; f != nil {
		s.faults.loss = nil
		s.metrics.fault[f.kind].Set(0)
		s.log.Info("the backup is whole again, from its newest snapshot on", "snapshot", s.uploads.newest.name())
	}
}

// raiseRival tells of a second writer, by what shows that there is one.
func (s *session) raiseRival(what string) {
	if !s.faults.rival {
		s.log.Error("a SECOND WRITER sends to this backup: a copy of this cluster, or the cluster that this is a copy of. Stop the copy, or set its backup to another place. "+
			"Until then nothing is proven or removed, and a restore asks which of the two is meant", sd.Message(sd.MessageBackupFault),
			slog.String("kind", string(secondWriter)), slog.String("generation", s.generation), slog.String("error", what))
	}
	s.faults.rival, s.faults.calm = true, 0
	s.metrics.fault[secondWriter].Set(1)
	s.metrics.lastFault[secondWriter].SetToCurrentTime()
	s.proofs.cancel()
	s.removals.cancel()
}

// clearRival notes that the second writer has stopped, and that this generation is the newest.
func (s *session) clearRival() {
	if s.faults.rival {
		s.faults.rival = false
		s.metrics.fault[secondWriter].Set(0)
		s.log.Info("the second writer of the backup has stopped", "generation", s.generation)
	}
}

// forgetFaults leaves them to the next leader, who looks for itself.
func (s *stream) forgetFaults() {
	s.faults = faults{}
	for _, holds := range s.metrics.fault {
		holds.Set(0)
	}
}
