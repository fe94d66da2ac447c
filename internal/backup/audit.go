package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/internal/backup/target"
	"kvd/internal/wal"
)

// quietAudits is how many audits in a row must see nothing new in a generation before its sender counts
// as gone. An idle one sends once in a little more than a minute.
const quietAudits = 4

// audits compare what is at the target with what was sent there.
type audits struct {
	task[auditResult]
	auditor *auditor // the task's while one runs
	ledger  ledger
	from    time.Time // when the next begins
	failing bool      // the last could not be done
}

// auditResult is what came of an audit.
type auditResult struct {
	snapshot     Part   // that it has looked for; its size is 0 if there was none yet
	loss         *fault // nil: the target leads from there to the last entry that was sent
	secondWriter string // what shows that a second writer is at work; "": nothing
	forked       bool   // it writes to this generation
	superseded   bool   // a restore would take a newer generation, to which nobody sends
	err          error
}

// ledger has the parts of the log that a session has begun to send since the last audit. For any goroutine.
type ledger struct {
	mu    sync.Mutex
	parts []Part
}

func (l *ledger) add(p Part) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.parts = append(l.parts, p)
}

func (l *ledger) drain() (parts []Part) {
	l.mu.Lock()
	defer l.mu.Unlock()
	parts, l.parts = l.parts, nil
	return parts
}

// beginAudits prepares the audits of a generation that has these parts of the log.
func (s *session) beginAudits(logs []Part) {
	a := &auditor{stream: s.stream, generation: s.generation, ledger: &s.audits.ledger, begun: time.Now(), floor: s.sent, sizes: map[string]int64{}}
	if s.uploads.newest.Size > 0 {
		a.floor = s.uploads.newest.Last
	}
	a.advance(logs)
	for _, p := range logs {
		if p.Last >= a.floor {
			a.sizes[p.name()] = p.Size
		}
	}
	s.audits.auditor, s.audits.from = a, time.Now().Add(s.options.AuditInterval)
}

// audit begins an audit if one is due, and takes notice of the end of one. If the backup has to go
// on in another generation, it returns the reason.
func (s *session) audit(ctx context.Context) (anew string) {
	a := &s.audits
	if end, ok := a.poll(); ok {
		if anew = s.applyAudit(end); anew != "" {
			return anew
		}
	}
	if now := time.Now(); !a.running() && !now.Before(a.from) {
		a.from = now.Add(s.options.AuditInterval)
		snapshot, sent := s.uploads.newest, s.sent
		a.start(ctx, func(ctx context.Context) auditResult {
			end := auditResult{snapshot: snapshot}
			end.err = a.auditor.run(ctx, sent, &end)
			return end
		})
	}
	return ""
}

// applyAudit raises and clears faults by what an audit has found.
func (s *session) applyAudit(end auditResult) (anew string) {
	failing := s.audits.failing
	if s.audits.failing = end.err != nil; end.err != nil {
		s.metrics.failures.Inc()
		if !failing {
			s.log.Warn("the backup cannot be checked for parts that are missing; it is tried again", "error", end.err, "in", s.options.AuditInterval)
		}
		return ""
	}
	if s.faults.calm++; end.secondWriter != "" {
		s.raiseRival(end.secondWriter)
	}
	calm := s.faults.calm >= quietAudits
	switch {
	case end.forked:
		return "a second writer has sent other entries to generation " + s.generation
	case end.superseded && calm: // not while the other goes on: each would begin anew for ever
		return "a generation to which nobody sends is newer than " + s.generation
	case end.snapshot.Size == 0 || end.snapshot != s.uploads.newest: // what is missing is on its way
		return ""
	case end.loss != nil:
		s.raiseLoss(end.loss)
	default:
		s.clearLoss()
	}
	if calm {
		s.clearRival()
	}
	return ""
}

// auditor remembers enough from one audit to the next for each to list little. Of the stream it uses
// only what does not change.
type auditor struct {
	*stream
	generation string
	ledger     *ledger
	begun      time.Time

	floor      uint64           // parts that end before this entry are not needed for the present
	first      uint64           // with which the first part begins that is needed
	sizes      map[string]int64 // that the parts from floor on must have; -1: it is not authentic
	sending    []Part           // that may have been on their way at the last listing
	fork       string           // what shows that a second writer has sent to this generation; "": nothing
	neighbours map[string]*neighbour
}

// run audits a target that was sent a snapshot and the log up to an entry.
func (a *auditor) run(ctx context.Context, sent uint64, end *auditResult) error {
	a.floor = max(a.floor, end.snapshot.Last)
	g, err := a.listOwn(ctx, a.first)
	if err != nil {
		return err
	}
	if end.snapshot.Size > 0 && g.loss(end.snapshot, sent) != nil {
		// A merged part that begins earlier may have taken the place of those that are missing.
		if g, err = a.listOwn(ctx, 0); err != nil {
			return err
		}
		if end.loss = g.loss(end.snapshot, sent); end.loss != nil && len(g.Snapshots) == 0 {
			if _, err := identityAt(ctx, a.at); errors.Is(err, target.ErrNotFound) || len(g.Logs) == 0 {
				end.loss = &fault{kind: wiped, what: "all that was sent to generation " + g.Name + " is gone"}
			}
		}
	}
	a.advance(g.Logs)
	end.secondWriter, end.forked = a.fork, a.fork != ""
	if err := a.watchNeighbours(ctx, g, end); err != nil {
		return err
	}
	if end.secondWriter != "" && a.member.Replica != nil {
		return a.member.confirm(ctx) // else the other is the next leader, and this member has not heard of it yet
	}
	return nil
}

// advance notes where the next listing begins.
func (a *auditor) advance(logs []Part) {
	a.first = a.floor
	for _, p := range logs {
		if p.Last >= a.floor {
			a.first = min(a.first, p.First)
		}
	}
}

// listOwn lists the session's generation from the parts of the log on that begin with an entry. It
// leaves out those that are not what they are called.
func (a *auditor) listOwn(ctx context.Context, first uint64) (*Generation, error) {
	_, number, _ := parseGeneration(a.generation + "/")
	g := &Generation{Name: a.generation, number: number}
	err := g.list(ctx, listingFrom{a.at, first})
	sending := a.ledger.drain() // after the listing: all that it has of this session is in there
	if err != nil {
		a.sending = sending
		return nil, err
	}
	for _, p := range slices.Concat(a.sending, sending) {
		a.sizes[p.name()] = p.Size
	}
	a.sending = sending
	sizes := make(map[string]int64, len(g.Logs))
	for _, p := range g.Logs {
		if p.Last < a.floor {
			continue
		}
		size, known := a.sizes[p.name()]
		if !known {
			if size, err = a.examine(ctx, p); err != nil {
				return nil, err
			}
		}
		sizes[p.name()] = size
	}
	a.sizes = sizes
	g.Logs = slices.DeleteFunc(g.Logs, func(p Part) bool { return p.Last >= a.floor && sizes[p.name()] != p.Size })
	return g, nil
}

// examine looks at a part that somebody else has sent, and returns its size; -1 if it is not authentic.
// The last leader may have sent it late. Then it has this member's entries.
func (a *auditor) examine(ctx context.Context, p Part) (size int64, err error) {
	h, ok, err := a.at.authentic(ctx, p)
	if err != nil || !ok {
		return -1, err
	}
	if a.member.Replica == nil || a.fork != "" {
		return p.Size, nil
	}
	if err := a.member.confirm(ctx); err != nil {
		return -1, err
	}
	err = errDiverged
	if view := a.member.Replica.View(); p.Last <= view.Applied {
		var tail *wal.Tail
		if tail, _, err = a.tailAfter(p, h, view); err == nil {
			err = tail.Close()
		}
	}
	switch {
	case errors.Is(err, errDiverged):
		a.fork = fmt.Sprintf("%s has entries that this cluster has not written", p)
	case err != nil && !errors.Is(err, wal.ErrMissing):
		return -1, err
	}
	return p.Size, nil
}

// listingFrom is a target whose listings of a generation begin with the parts of the log that begin with
// an entry. Proofs and snapshots sort behind those.
type listingFrom struct {
	target.Target
	first uint64
}

func (l listingFrom) List(ctx context.Context, folder string) ([]target.Object, error) {
	return l.ListAfter(ctx, folder, fmt.Sprintf("%s-%020d", logPart, l.first))
}
