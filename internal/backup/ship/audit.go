package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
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

// maxRemembered limits auditor.sizes while listings fail or omit segments. A forgotten segment is
// examined when it is listed.
const maxRemembered = 40_000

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
		floor: s.shipper.sent, sizes: map[string]int64{}, awaited: map[string]time.Time{},
	}
	if s.shipper.hasSnapshot() {
		a.floor = s.shipper.snapshot.Last
	}
	a.advance(segments)
	for _, obj := range segments {
		if obj.Last >= a.floor && !obj.Folded {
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
//     after it form an unbroken chain to the last entry sent. A listing can lag, so a new object
//     that it omits, and any that it shows with another size, is read directly. A remaining loss is confirmed with a
//     full listing, because a merged segment that starts earlier may have replaced the missing ones.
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
//   - A segment counts toward the chain only if its listed size equals its entry in sizes, or
//     it was read directly. Truncated and forged objects therefore appear as gaps. Folded segments
//     count by their names alone.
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

	// awaited has the names of the new objects that no listing has shown yet, and when the auditor learned of each.
	// Any other unlisted object is lost, because a restore would not find it.
	awaited  map[string]time.Time
	snapshot backup.Object // the newest one at the last audit

	// A snapshot that is listed with an unexpected size is downloaded only once.
	resized       backup.Object
	resizedIntact bool
}

// run performs one audit and fills in result. The target should hold result.snapshot and the log
// after it. The parameter sent is the index of the last entry that was uploaded.
func (a *auditor) run(ctx context.Context, sent uint64, result *auditResult) error {
	a.floor = max(a.floor, result.snapshot.Last)
	maps.DeleteFunc(a.awaited, func(_ string, since time.Time) bool { return time.Since(since) > maxListingLag })
	if result.snapshot != a.snapshot {
		a.snapshot = result.snapshot
		a.awaited[a.snapshot.Name()] = time.Now()
	}
	g, err := a.listOwn(ctx, a.first, result.snapshot, sent)
	if err != nil {
		return err
	}
	if result.snapshot.Size > 0 && findLoss(g, result.snapshot, sent) != nil {
		// A merged segment that starts earlier may have replaced the missing ones.
		if g, err = a.listOwn(ctx, 0, result.snapshot, sent); err != nil {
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
// It omits segments that are damaged or not authentic, and adds the awaited objects that exist and
// lead from snapshot to the index sent.
func (a *auditor) listOwn(ctx context.Context, first uint64, snapshot backup.Object, sent uint64) (*backup.Generation, error) {
	_, number, _ := backup.ParseGeneration(a.generation + "/")
	g := &backup.Generation{Name: a.generation, Number: number}
	err := g.ListRecent(ctx, a.archive, first)
	sending := a.ledger.drain() // after the listing, so that it covers every listed segment of this session
	for _, obj := range slices.Concat(a.sending, sending) {
		if err == nil || len(a.sizes) < maxRemembered {
			a.sizes[obj.Name()] = obj.Size
		}
	}
	a.sending = sending
	for _, obj := range sending {
		a.awaited[obj.Name()] = time.Now()
	}
	for _, obj := range slices.Concat(g.Snapshots, g.Segments) {
		delete(a.awaited, obj.Name())
	}
	if err != nil {
		return nil, err
	}
	sizes := make(map[string]int64, len(g.Segments))
	valid := g.Segments[:0]
	for _, obj := range g.Segments {
		if obj.Last >= a.floor && !obj.Folded {
			size, err := a.checkListed(ctx, obj)
			if err != nil {
				return nil, err
			}
			sizes[obj.Name()] = size
			if size < 0 {
				continue
			}
		}
		valid = append(valid, obj)
	}
	g.Segments = valid
	if err := errors.Join(a.addUnlisted(ctx, g, sizes, sent), a.confirmSnapshot(ctx, g, snapshot)); err != nil {
		return nil, err
	}
	a.sizes = sizes
	return g, nil
}

// checkListed returns the size that later listings should show for a segment, or -1 if the segment is
// damaged or not authentic.
func (a *auditor) checkListed(ctx context.Context, obj backup.Object) (int64, error) {
	size := a.sizes[obj.Name()]
	switch size {
	case unknownSize:
		return a.examine(ctx, obj)
	case obj.Size, -1:
		return size, nil
	}
	if intact, err := a.archive.Intact(ctx, obj); !intact {
		return -1, err
	}
	return cmp.Or(obj.Size, size), nil
}

// addUnlisted follows the log from the floor to the index sent. Where it meets a known segment that is not
// among the listed ones in sizes, it adds the segment to g and to sizes if it is only listed
// late. It reads nothing beyond a gap, so an emptied target costs few requests.
func (a *auditor) addUnlisted(ctx context.Context, g *backup.Generation, sizes map[string]int64, sent uint64) error {
	unlisted := map[backup.Object]bool{}
	for name, size := range a.sizes {
		if _, listed := sizes[name]; !listed && size >= 0 {
			obj, _ := backup.ParseName(name)
			obj.Size = backup.MinObjectBytes // so that a truncated segment does not look like a broken connection
			unlisted[obj] = true
			g.Add(obj)
		}
	}
	g.Sort()
	reached := a.floor
	for _, obj := range g.Segments {
		continues := reached < sent && obj.First <= reached+1 && obj.Last > reached
		if unlisted[obj] && continues {
			exists, err := a.isListedLate(ctx, obj)
			if err != nil {
				return err
			}
			unlisted[obj] = !exists
		}
		if continues && !unlisted[obj] {
			reached = obj.Last
		}
	}
	for obj, missing := range unlisted {
		if !missing || (obj.Last > reached && len(sizes) < maxRemembered) { // The next audit may need it.
			sizes[obj.Name()] = a.sizes[obj.Name()]
		}
	}
	g.Segments = slices.DeleteFunc(g.Segments, func(obj backup.Object) bool { return unlisted[obj] })
	return nil
}

// isListedLate reports whether an unlisted object is awaited, and exists.
func (a *auditor) isListedLate(ctx context.Context, obj backup.Object) (bool, error) {
	if _, isAwaited := a.awaited[obj.Name()]; !isAwaited {
		return false, nil
	}
	_, exists, err := a.archive.Authentic(ctx, obj)
	if errors.Is(err, target.ErrDenied) { // Some stores and policies deny the read of a missing object.
		return false, nil
	}
	return exists, err
}

// confirmSnapshot reads a snapshot directly unless g lists it as uploaded, and corrects g if the listing
// is wrong.
func (a *auditor) confirmSnapshot(ctx context.Context, g *backup.Generation, snapshot backup.Object) (err error) {
	present := false
	switch at := indexOf(g.Snapshots, snapshot); {
	case snapshot.Size == 0:
	case at < 0:
		present, err = a.isListedLate(ctx, snapshot)
	case g.Snapshots[at] == a.resized:
		present = a.resizedIntact
	case g.Snapshots[at].Size != snapshot.Size:
		if present, err = a.archive.Intact(ctx, snapshot); err == nil {
			a.resized = g.Snapshots[at]
			a.resizedIntact = present
		}
	}
	if present {
		g.Remove(snapshot)
		g.Add(snapshot)
		g.Sort()
	}
	return err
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
