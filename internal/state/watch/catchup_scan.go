package watch

import (
	"cmp"
	"slices"
	"time"

	"kvd/internal/base/threshold"
	"kvd/internal/state/mvcc"
)

const (
	// scanStepSkips is how many changes one step of a shared scan skips, which takes about a
	// millisecond.
	scanStepSkips = threshold.ScanStepSkips
	// scanStepMessages limits what one step encodes for all groups together, as a multiple of the
	// size of a message.
	scanStepMessages = 4

	// After a scan, its class rests for scanRestFactor times as long as the scan took, up to
	// maxScanRest. Clients reconnect over several seconds, and each scan would otherwise serve only
	// the few that arrived during the previous one.
	scanRestFactor = 4
	maxScanRest    = 100 * time.Millisecond
)

// sharedScan reads the history once for many watchers that have to skip most of it. Like the hub,
// it matches each event against groups of watchers, and encodes it once per group.
//
// The scan handles only the common case. A watcher leaves it if its events exceed what a step may
// encode, and all watchers leave after an error. They continue alone, where large revisions and
// compactions are handled. The watchers of a full sink leave for a later scan. No watcher joins a
// scan that has begun.
//
// Invariant: each watcher of the scan has received its events before max(Watcher.next, next).
//
// One worker at a time owns the scan. The groups are not the hub's, so matching needs no lock, and a
// canceled watcher stays in its group until the scan notices it.
type sharedScan struct {
	hub    *Hub
	began  time.Time
	index  groupIndex // the groups that still have watchers, which are sorted by Watcher.next
	groups []*group
	next   int64 // first revision that has not been scanned
	newest int64 // revision of the current step's view
	// noPuts and noDeletes are the filters that all groups have, so those rows need not be read.
	noPuts, noDeletes bool
	// until is the newest revision at the start. The scan ends after it, so that continuing writes
	// cannot postpone the next scan forever.
	until int64
	// hasDropped is set once a watcher has left early. It needs the next scan, so there is no rest.
	hasDropped bool
	// full holds the sinks that have been full during this step, and their watchers that have left.
	full map[*Sink][]*Watcher
}

// scanTurn performs one step of a class's shared scan, which it first starts if necessary.
func (h *Hub) scanTurn(class *lagClass) {
	if class.scan == nil {
		h.mu.Lock()
		watchers := class.sparse
		class.sparse = nil
		h.mu.Unlock()
		class.scan = h.newSharedScan(watchers)
	}
	scan := class.scan
	continues := scan.advance()
	if !continues {
		class.scan = nil
	}
	if continues || scan.hasDropped {
		h.allowScan(class)
		return
	}
	time.AfterFunc(min(scanRestFactor*time.Since(scan.began), maxScanRest), func() { h.allowScan(class) })
}

func (h *Hub) allowScan(class *lagClass) {
	h.mu.Lock()
	defer h.mu.Unlock()
	class.scanBusy = false
	h.moreUnsynced.Signal()
}

func (h *Hub) newSharedScan(watchers []*Watcher) *sharedScan {
	threshold.Crossed(threshold.SharedScan)
	slices.SortFunc(watchers, func(a, b *Watcher) int { return cmp.Compare(a.next, b.next) })
	s := &sharedScan{hub: h, began: time.Now(), index: newGroupIndex(), next: watchers[0].next, until: h.source().Revision()}
	s.full = map[*Sink][]*Watcher{}
	s.noPuts = true
	s.noDeletes = true
	for _, w := range watchers {
		s.noPuts = s.noPuts && w.spec.NoPuts
		s.noDeletes = s.noDeletes && w.spec.NoDeletes
		g := s.index.group(&w.spec)
		if len(g.watchers) == 0 {
			s.groups = append(s.groups, g)
		}
		g.watchers = append(g.watchers, w)
	}
	return s
}

// advance performs one step, and reports whether the scan continues.
func (s *sharedScan) advance() bool {
	if !s.hasWatchers() {
		return false
	}
	h := s.hub
	view := h.source()
	ok := s.step(view)
	if ok && s.next <= s.until {
		return true
	}
	if ok && s.next > view.Revision() {
		h.handover.RLock()
		defer h.handover.RUnlock()
		for view = h.source(); ok && s.next <= view.Revision(); {
			ok = s.step(view)
		}
	}
	for _, g := range s.groups {
		for _, w := range g.watchers {
			s.release(w, s.next, !ok)
		}
	}
	return false
}

// hasWatchers reports whether any watcher still needs the scan. It drops the canceled ones that it
// examines.
func (s *sharedScan) hasWatchers() bool {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	for ; len(s.groups) > 0; s.groups = s.groups[1:] {
		for g := s.groups[0]; len(g.watchers) > 0; s.setWatchers(g, g.watchers[1:]) {
			if g.watchers[0].state == stateUnsynced {
				return true
			}
		}
	}
	return false
}

func (s *sharedScan) setWatchers(g *group, watchers []*Watcher) {
	g.watchers = watchers
	if len(watchers) == 0 {
		s.index.remove(g)
	}
}

// step reads and delivers the next part of the history. It returns false if that cannot be read.
func (s *sharedScan) step(view *mvcc.View) bool {
	h := s.hub
	q := h.historyQuery(mvcc.AllKeys(), s.next)
	defer h.recycle(q.Buffer)
	q.NoPuts = s.noPuts
	q.NoDeletes = s.noDeletes
	q.Match = s.index.contains
	q.Skips = scanStepSkips
	q.FinishRevision = true
	result, err := view.Events(q)
	if err != nil {
		return false
	}
	if result.Next.Main == s.next {
		s.dropReadersOf(result.Groups[0])
		return true
	}
	s.next = result.Next.Main
	s.newest = view.Revision()
	enc := encoder{values: view.PreviousReader(), logger: h.logger, remaining: min(q.RevisionBytes, scanStepMessages*q.Bytes)}
	for _, g := range s.match(&enc, wholeRevisions(result)) {
		s.deliver(g, &enc, q.Bytes)
		g.matched = g.matched[:0]
	}
	if len(s.full) > 0 {
		s.releaseFullSinks()
	}
	return true
}

// releaseFullSinks makes all watchers of the full sinks wait for space, and then for a scan. They
// leave and return together. Otherwise the scan would go on for those that had no event while their
// sink was full, and the next scan would read the same history for the others.
func (s *sharedScan) releaseFullSinks() {
	if s.next <= s.until { // Otherwise the scan ends, and the remaining watchers have caught up.
		s.removeWatchersOfFullSinks()
	}
	h := s.hub
	h.mu.Lock()
	defer h.mu.Unlock()
	for sink, watchers := range s.full {
		for _, w := range watchers {
			w.rejoinsScan = true
			if !sink.blockIfFull(w) {
				h.queueLocked(w, true)
			}
		}
	}
	clear(s.full)
	s.hasDropped = true
}

// removeWatchersOfFullSinks moves watchers from their groups to s.full, and skips the history that
// only they needed.
func (s *sharedScan) removeWatchersOfFullSinks() {
	oldest := s.until
	s.groups = slices.DeleteFunc(s.groups, func(g *group) bool { return len(g.watchers) == 0 })
	for _, g := range s.groups {
		s.setWatchers(g, slices.DeleteFunc(g.watchers, func(w *Watcher) bool {
			w.next = max(w.next, s.next)
			left, isFull := s.full[w.sink]
			if isFull {
				s.full[w.sink] = append(left, w)
			} else {
				oldest = min(oldest, w.next)
			}
			return isFull
		}))
	}
	s.next = oldest
}

// dropReadersOf drops the groups because of which a revision is too large to read at once.
func (s *sharedScan) dropReadersOf(partial *mvcc.RevisionEvents) {
	for _, e := range partial.Events {
		var readers []*group
		s.index.visit(e.Key(), func(g *group) { readers = append(readers, g) })
		for _, g := range readers {
			s.drop(g, partial.Revision)
		}
	}
}

// drop leaves revision rev to a group's watchers, which have received their earlier events.
func (s *sharedScan) drop(g *group, rev int64) {
	for _, w := range g.watchers {
		s.release(w, rev, true)
	}
	s.setWatchers(g, nil)
	s.hasDropped = true
}

// match adds events to enc, and returns the groups that want any of them. If overlapping groups want
// more than enc may encode, it lowers s.next and leaves the later revisions to the next step.
func (s *sharedScan) match(enc *encoder, revisions []*mvcc.RevisionEvents) (matched []*group) {
	bytes := 0
	for _, r := range revisions {
		if bytes >= enc.remaining {
			s.next = r.Revision
			break
		}
		for _, e := range r.Events {
			s.index.visit(e.Key(), func(g *group) {
				if !g.wants(e) || r.Revision < g.watchers[0].next {
					return
				}
				if len(g.matched) == 0 {
					matched = append(matched, g)
				}
				g.matched = append(g.matched, int32(len(enc.events)))
				bytes += e.Size(nil)
			})
			enc.events = append(enc.events, e)
		}
	}
	return matched
}

// deliver queues a group's matched events for its watchers, one message at a time.
func (s *sharedScan) deliver(g *group, enc *encoder, maxBytes int) {
	for rest := g.matched; len(rest) > 0 && len(g.watchers) > 0; {
		n := enc.fitting(rest, g.prevKV, maxBytes)
		next := s.next
		if n < len(rest) {
			next = enc.events[rest[n]].Revision().Main
		}
		if n == 0 {
			s.drop(g, next)
			return
		}
		s.deliverMessage(g, enc, rest[:n], next)
		rest = rest[n:]
	}
}

// deliverMessage queues a group's remaining events before revision next, and removes the watchers
// that the scan no longer owns afterward.
func (s *sharedScan) deliverMessage(g *group, enc *encoder, matched []int32, next int64) {
	var (
		batches []batch
		events  int // number of events in batches
		merged  bool
	)
	staying := g.watchers[:0]
	for _, w := range g.watchers {
		wanted := enc.eventsFrom(matched, w.next)
		if len(wanted) == 0 {
			w.next = max(w.next, next)
			staying = append(staying, w)
			continue
		}
		w.next = enc.revision(wanted[0])
		if left, isFull := s.full[w.sink]; isFull || w.sink.isFull() {
			s.full[w.sink] = append(left, w)
			continue
		}
		if merge := w.mayMerge(s.newest); len(wanted) != events || merge != merged {
			batches = enc.historyBatches(wanted, g.prevKV, merge, next)
			events = len(wanted)
			merged = merge
		}
		if s.hub.deliverHistory(w, &history{batches: batches, next: next}) {
			staying = append(staying, w)
		} else if next <= s.until {
			s.hasDropped = true
		}
	}
	s.setWatchers(g, staying)
}

// release hands back a watcher that has received its events before revision next. If mustAdvance
// is true, the watcher reads that revision alone, however much it has to skip. It would otherwise
// return to a scan that cannot serve it.
func (s *sharedScan) release(w *Watcher, next int64, mustAdvance bool) {
	w.next = max(w.next, next)
	w.mustAdvance = mustAdvance
	if s.hub.deliverHistory(w, &history{next: w.next}) {
		s.hub.requeue(w, false)
	}
}
