package ship

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/storage/wal"
)

// quietAudits is the number of consecutive audits that must see a generation unchanged before its
// writer is considered stopped. Even an idle writer sends a heartbeat about once a minute.
const quietAudits = 4

// auditScheduler runs a session's audits, one at a time. The session's goroutine owns it.
type auditScheduler struct {
	task[auditResult]
	auditor *auditor  // owned by the task while it runs
	next    time.Time // when the next audit starts
	failing bool      // the last audit returned an error
}

type auditResult struct {
	snapshot     backup.Object // the newest snapshot when the audit began; its size is 0 if there was none
	loss         *fault        // nil if everything from that snapshot to the last entry sent can be restored
	secondWriter string        // evidence of a second writer, or ""
	forked       bool          // the second writer uses this session's generation
	superseded   bool          // a restore would choose a newer generation whose writer has stopped
	err          error
}

// unknownSize is the size recorded in the ledger when an upload finds that its segment already
// exists at the target. The auditor must examine such a segment.
const unknownSize = 0

// ledger records the segments that a shipper has started to upload since the last audit. The
// shipper adds to it and the auditor drains it. It is safe for concurrent use.
type ledger struct {
	mu       sync.Mutex
	segments []backup.Object
}

func (l *ledger) add(obj backup.Object) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.segments = append(l.segments, obj)
}

func (l *ledger) drain() (segments []backup.Object) {
	l.mu.Lock()
	defer l.mu.Unlock()
	segments, l.segments = l.segments, nil
	return segments
}

// startAudits schedules the audits of a generation that already has the given segments.
func (s *session) startAudits(segments []backup.Object) {
	a := &auditor{
		destination: s.destination, generation: s.shipper.generation, ledger: &s.shipper.ledger, begun: time.Now(),
		floor: s.shipper.sent, sizes: map[string]int64{},
	}
	if s.shipper.hasSnapshot() {
		a.floor = s.shipper.snapshot.Last
	}
	a.advance(segments)
	for _, obj := range segments {
		if obj.Last >= a.floor {
			a.sizes[obj.Name()] = obj.Size
		}
	}
	s.audits.auditor = a
	s.audits.next = time.Now().Add(s.options.AuditInterval)
}

// maintainAudits handles the result of the last audit and starts the next one if it is due. If the
// backup must continue in a new generation, it returns the reason.
func (s *session) maintainAudits(ctx context.Context) (restartReason string) {
	a := &s.audits
	if result, ok := a.poll(); ok {
		if restartReason = s.applyAudit(result); restartReason != "" {
			return restartReason
		}
	}
	if now := time.Now(); !a.running() && !now.Before(a.next) {
		a.next = now.Add(s.options.AuditInterval)
		result := auditResult{snapshot: s.shipper.snapshot}
		sent := s.shipper.sent
		a.start(ctx, func(ctx context.Context) auditResult {
			result.err = a.auditor.run(ctx, sent, &result)
			return result
		})
	}
	return ""
}

// applyAudit raises and clears faults according to the result of an audit.
func (s *session) applyAudit(result auditResult) (restartReason string) {
	generation := s.shipper.generation
	wasFailing := s.audits.failing
	s.audits.failing = result.err != nil
	if result.err != nil {
		s.metrics.failures.Inc()
		if !wasFailing {
			s.log.Warn("cannot audit the backup for missing objects; retrying", "error", result.err, "in", s.options.AuditInterval)
		}
		return ""
	}
	s.faults.quiet++
	if result.secondWriter != "" {
		s.faults.raiseSecondWriter(generation, result.secondWriter)
		s.verifier.cancel()
		s.pruner.cancel()
	}
	quiet := s.faults.quiet >= quietAudits
	switch {
	case result.forked:
		return "a second writer has uploaded different entries to generation " + generation
	// Wait until the other writer has stopped. Otherwise each writer would keep starting
	// generations to overtake the other.
	case result.superseded && quiet:
		return "an abandoned generation is newer than " + generation
	// no snapshot yet, or a newer one since the audit began
	case result.snapshot.Size == 0 || result.snapshot != s.shipper.snapshot:
		return ""
	case result.loss != nil:
		s.raiseLoss(result.loss)
	default:
		s.faults.clearLoss(result.snapshot)
	}
	if quiet {
		s.faults.clearSecondWriter(generation)
	}
	return ""
}

// auditor checks that a target still holds what a session uploaded, and that no other cluster
// writes to it. A successful upload is no lasting guarantee: a lifecycle rule or an operator can
// delete objects, and a copy of the cluster, such as a cloned disk, has the same cluster ID and the
// same target.
//
// An audit has three steps:
//
//  1. List the end of the session's generation, and check that the newest snapshot and the segments
//     after it form an unbroken chain to the last entry sent. An apparent loss is confirmed with a
//     full listing, because a merged segment that starts earlier may have replaced the missing
//     ones.
//  2. Examine each listed segment that this session did not upload. If its last entry is in this
//     member's Raft log, it is a late upload by the previous leader. Otherwise another cluster has
//     forked the generation.
//  3. Check the adjacent generations for growth (see checkAdjacent).
//
// A full listing has thousands of objects, so the auditor remembers where the relevant segments
// start and which ones it has already checked. Without a loss or a foreign segment, steps 1 and 2
// cost one short listing and read no objects.
//
// Invariants:
//
//   - first <= floor, and floor never decreases.
//   - A segment counts toward the chain only if its listed size equals its entry in sizes.
//     Truncated and forged objects therefore appear as gaps.
//   - The shipper adds a segment to the ledger before it uploads it, and the auditor drains the
//     ledger after it lists. The session's own segments are thus never mistaken for foreign ones.
//   - Once set, fork stays set. The remedy is a new generation, which gets a new auditor.
//
// The auditor has no lock. It belongs to the audit task while that runs, and to the session's
// goroutine otherwise. It shares only the ledger. It neither writes to the target nor raises
// faults; the session acts on the auditResult in applyAudit.
type auditor struct {
	destination
	generation string
	ledger     *ledger
	begun      time.Time

	floor    uint64           // segments that end before this index are not needed to restore the newest state
	first    uint64           // first index of the earliest segment that is needed; the next listing starts here
	sizes    map[string]int64 // expected size of each segment from floor on, by name; -1 if it is not authentic
	sending  []backup.Object  // segments that may have been in flight during the last listing
	fork     string           // evidence of a second writer in this generation, or ""
	adjacent map[string]*adjacentGeneration
}

// run performs one audit and fills in result. The target should hold result.snapshot and the log
// after it. The parameter sent is the index of the last entry that was uploaded.
func (a *auditor) run(ctx context.Context, sent uint64, result *auditResult) error {
	a.floor = max(a.floor, result.snapshot.Last)
	g, err := a.listOwn(ctx, a.first)
	if err != nil {
		return err
	}
	if result.snapshot.Size > 0 && findLoss(g, result.snapshot, sent) != nil {
		// A merged segment that starts earlier may have replaced the missing ones.
		if g, err = a.listOwn(ctx, 0); err != nil {
			return err
		}
		result.loss = findLoss(g, result.snapshot, sent)
		if result.loss != nil && len(g.Snapshots) == 0 {
			if _, err := backup.ReadIdentity(ctx, a.archive); errors.Is(err, target.ErrNotFound) || len(g.Segments) == 0 {
				result.loss = &fault{kind: wiped, description: "every object of generation " + g.Name + " is missing"}
			}
		}
	}
	a.advance(g.Segments)
	result.secondWriter = a.fork
	result.forked = a.fork != ""
	if err := a.checkAdjacent(ctx, g, result); err != nil {
		return err
	}
	if result.secondWriter != "" && a.member.Replica != nil {
		return a.member.barrier(ctx) // Confirm leadership, because the other writer may simply be the next leader.
	}
	return nil
}

// advance sets the index at which the next listing starts.
func (a *auditor) advance(segments []backup.Object) {
	a.first = a.floor
	for _, obj := range segments {
		if obj.Last >= a.floor {
			a.first = min(a.first, obj.First)
		}
	}
}

// listOwn lists the session's generation, skipping the segments that begin before the given index.
// It omits segments that are not authentic or have the wrong size.
func (a *auditor) listOwn(ctx context.Context, first uint64) (*backup.Generation, error) {
	_, number, _ := backup.ParseGeneration(a.generation + "/")
	g := &backup.Generation{Name: a.generation, Number: number}
	err := g.List(ctx, listingFrom{a.archive, first})
	sending := a.ledger.drain() // after the listing, so that it covers every listed segment of this session
	if err != nil {
		a.sending = sending
		return nil, err
	}
	for _, obj := range slices.Concat(a.sending, sending) {
		a.sizes[obj.Name()] = obj.Size
	}
	a.sending = sending
	sizes := make(map[string]int64, len(g.Segments))
	for _, obj := range g.Segments {
		if obj.Last < a.floor {
			continue
		}
		size := a.sizes[obj.Name()]
		if size == unknownSize {
			if size, err = a.examine(ctx, obj); err != nil {
				return nil, err
			}
		}
		sizes[obj.Name()] = size
	}
	a.sizes = sizes
	g.Segments = slices.DeleteFunc(g.Segments, func(obj backup.Object) bool { return obj.Last >= a.floor && sizes[obj.Name()] != obj.Size })
	return g, nil
}

// examine checks a segment that this session did not upload. It returns the segment's size, or -1
// if the segment is not authentic. It sets a.fork if the segment's last entry differs from this
// member's log.
func (a *auditor) examine(ctx context.Context, obj backup.Object) (size int64, err error) {
	h, ok, err := a.archive.Authentic(ctx, obj)
	if err != nil || !ok {
		return -1, err
	}
	if a.member.Replica == nil || a.fork != "" {
		return obj.Size, nil
	}
	if err := a.member.barrier(ctx); err != nil {
		return -1, err
	}
	err = errDiverged
	if view := a.member.Replica.View(); obj.Last <= view.Applied {
		var tail *wal.Tail
		if tail, _, err = a.tailAfter(obj, h, view); err == nil {
			err = tail.Close()
		}
	}
	switch {
	case errors.Is(err, errDiverged):
		a.fork = fmt.Sprintf("%s contains entries that this cluster did not write", obj)
	case err != nil && !errors.Is(err, wal.ErrMissing):
		return -1, err
	}
	return obj.Size, nil
}

// listingFrom is a target whose listings skip the segments that begin before a given index.
// Verification and snapshot objects sort after all segments, so they are still listed.
type listingFrom struct {
	target.Target
	first uint64
}

func (l listingFrom) List(ctx context.Context, folder string) ([]target.Object, error) {
	return l.ListAfter(ctx, folder, fmt.Sprintf("%s-%020d", backup.KindSegment, l.first))
}
