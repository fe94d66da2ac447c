// Package watch delivers events to watchers.
//
// A Watcher tracks the next revision that it needs. All watchers of one client stream share a Sink,
// which is a bounded queue of messages to send. As in etcd, a watcher is either synced or unsynced.
// The Hub passes newly published events to the synced watchers, and catch-up workers read history
// for the unsynced watchers until they are synced.
//
// The package does not deal with gRPC, requests or permissions. Callers authorize a watcher before
// they create it, and send the messages that they take from the Sink. The comment on Hub explains
// why no event is lost.
package watch

import (
	"cmp"
	"context"
	"log/slog"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/metric"
	"kvd/internal/limit/admission"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch/eager"
)

// Options configures the hub. A zero field takes the default given in its comment.
type Options struct {
	// QueueEvents and QueueBytes limit the events queued between Publish and the hub. If either is
	// exceeded, all watchers read the events from history instead.
	QueueEvents int // default 65536
	QueueBytes  int // default 64 MiB

	// SinkBytes and TotalBytes limit the events that wait to be sent. A watcher whose events do not
	// fit becomes unsynced.
	SinkBytes  int // per sink; default 4 MiB
	TotalBytes int // across all sinks, including events being sent (see budget.go); default 256 MiB

	// MessageRevisions and MessageBytes limit how much history is read for a watcher at once, and
	// therefore the size of a message. A message always holds at least one whole revision.
	MessageRevisions int // default 1000
	MessageBytes     int // including previous values; default 1 MiB

	// LargeBytes limits how much is encoded at once, either for all synced watchers together or for
	// one unsynced watcher. If a single watcher's events of one revision exceed the limit, the
	// sender encodes them instead; see Large.
	LargeBytes int // default unlimited

	Workers    int                  // catch-up workers; default GOMAXPROCS-1, between 1 and 4
	Processors admission.Processors // CPU slots that the workers share with other expensive work; default unlimited

	// MaxBatchDelay limits how long new events accumulate while earlier ones are being sent.
	MaxBatchDelay time.Duration // default 10 ms

	EagerProgress bool // enables the notifications of package eager
}

func (o Options) complete() Options {
	o.QueueEvents = cmp.Or(o.QueueEvents, 1<<16)
	o.QueueBytes = cmp.Or(o.QueueBytes, 64<<20)
	o.SinkBytes = cmp.Or(o.SinkBytes, 4<<20)
	o.TotalBytes = cmp.Or(o.TotalBytes, 256<<20)
	o.MessageRevisions = cmp.Or(o.MessageRevisions, 1000)
	o.MessageBytes = cmp.Or(o.MessageBytes, 1<<20)
	o.Workers = cmp.Or(o.Workers, min(4, max(1, runtime.GOMAXPROCS(0)-1)))
	o.MaxBatchDelay = cmp.Or(o.MaxBatchDelay, 10*time.Millisecond)
	return o
}

// Hub distributes events to all watchers of this member. It delivers each watcher's events in
// revision order, without gaps or duplicates, and it never blocks the applier. Each message holds one
// revision, unless Watcher.mayMerge allows more.
//
// Events reach a sink on one of two paths. On the live path, Publish queues the events in the
// inbox, and the hub's goroutine matches them against groups of watchers, encodes them once per
// group, and appends them to the sinks. On the catch-up path, a worker reads the MVCC history,
// either for one watcher alone or in a sharedScan. Whenever a queue on the live path is full, the
// affected watchers move to the catch-up path. A slow client therefore falls behind, but loses
// nothing unless its history is compacted.
//
// A watcher is in one of these states:
//
//	synced      It is in a group, and the hub's goroutine delivers to it. It becomes
//	            unsynced if its events exceed a memory limit, if the inbox overflows,
//	            or if a snapshot replaces the keyspace.
//	unsynced    It is in exactly one place: the unsynced queue, a worker, a shared scan,
//	            its sink's blocked list, or the budget's waiting list. It becomes synced
//	            when its next revision is greater than Hub.distributed.
//	failed      Its history was compacted or could not be read. It receives nothing
//	            more, but stays in its sink until the owner cancels it.
//	canceled    The owner canceled it, or closed its sink.
//
// Two revisions make the handover between the paths exact. Hub.distributed is the revision up to
// which all synced watchers have their events. Watcher.next is the revision from which the watcher
// needs events. The invariants are:
//
//   - A watcher becomes synced only if Watcher.next is greater than Hub.distributed, so everything
//     that it needs is still to be distributed.
//   - A worker can read ahead of Hub.distributed. Hub.deliver skips revisions below Watcher.next,
//     so they are not sent twice.
//   - When a watcher becomes unsynced, Watcher.next is set to the first revision that it did not
//     receive.
//   - Events are published only after the view from Hub.source includes them, so a discarded event
//     is always available from history.
//
// While there are no watchers and no progress requests, the hub is idle: Publish discards events
// without waking it. See idleIfUnused.
//
// The exported methods are safe for concurrent use, except that calls of Publish must be
// serialized. Watcher state changes only under mu. Workers read history without holding it. Only
// the hub's goroutine uses matchedGroups, toWake and unwokenBytes.
type Hub struct {
	options Options
	source  func() *mvcc.View
	logger  *slog.Logger
	metrics *metrics

	// closeMu serializes the closing of sinks with many watchers. Such a sink cancels its watchers
	// in steps. If many sinks closed at once, a goroutine that needs mu or a CPU would have to wait
	// for one step of each.
	closeMu sync.Mutex

	// handover lets a watcher become synced however fast writes arrive. The hub's goroutine locks it
	// to advance distributed. A worker that has read up to the end of its view holds it for reading,
	// while it reads the revisions that were distributed in the meantime.
	handover sync.RWMutex

	// mu guards the following fields and all watchers. Lock order: handover, mu, then Sink.mu.
	mu               sync.Mutex
	distributed      int64 // revision up to which synced watchers have received all events
	groups           groupIndex
	unsynced         catchUpQueue
	progressRequests []*progressRequest
	eager            *eager.Notifier
	moreUnsynced     *sync.Cond // signals catch-up workers
	closed           bool

	unsyncedCount atomic.Int64 // number of unsynced watchers, including blocked ones
	unsyncedAges  unsyncedAges
	budget        sinkBudget
	buffers       sync.Pool // of *mvcc.EventBuffer, for reading history
	inbox         inbox
	sending       sendingSinks
	matchedGroups []*group // reused by distributeRevision
	toWake        []*Sink  // sinks that have received events since wakeSinks
	unwokenBytes  int      // size of the events that were distributed since wakeSinks
}

// New creates a hub. Call Run to start it. The function source must return the newest view of the
// keyspace.
func New(o Options, source func() *mvcc.View, log *slog.Logger, registry prometheus.Registerer) *Hub {
	h := &Hub{options: o.complete(), source: source, logger: log, distributed: source().Revision()}
	h.moreUnsynced = sync.NewCond(&h.mu)
	h.eager = eager.NewNotifier(&h.mu)
	h.budget.total = int64(h.options.TotalBytes)
	h.budget.overdrawn = map[any]struct{}{}
	h.buffers.New = func() any { return &mvcc.EventBuffer{} }
	h.groups = newGroupIndex()
	h.inbox.wake = make(chan struct{}, 1)
	h.sending.done = make(chan struct{}, 1)
	h.metrics = newMetrics(h, registry)
	return h
}

// Publish queues the events up to revision rev for the hub. Both view and the hub's source must
// already include them. Calls must be serialized, in revision order. Publish never blocks: if the
// queue is full, watchers read the events from history instead.
func (h *Hub) Publish(view *mvcc.View, rev int64, events []*mvcc.Event) {
	bytes := 0
	for _, e := range events {
		bytes += e.Size(nil)
	}
	h.inbox.put(publication{view: view, revision: rev, events: events, bytes: bytes}, h.options)
}

// Reset makes all watchers read from history. It must be called when a snapshot has
// replaced the keyspace.
func (h *Hub) Reset() { h.inbox.discard(h.source().Revision()) }

// Watchers returns the number of synced and unsynced watchers.
func (h *Hub) Watchers() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	n := int(h.unsyncedCount.Load())
	for _, g := range h.groups.all() {
		n += len(g.watchers)
	}
	return n
}

// Run distributes events until ctx is done, and returns when all of its goroutines have exited. It
// does not close the sinks; their owners do.
func (h *Hub) Run(ctx context.Context) error {
	var workers sync.WaitGroup
	for range h.options.Workers {
		workers.Go(h.catchUp)
	}
	defer workers.Wait()
	defer h.stop()
	for {
		h.idleIfUnused()
		select {
		case <-ctx.Done():
			return nil
		case <-h.inbox.wake:
			h.awaitSending(ctx)
			publications, discarded := h.inbox.takeAll()
			if discarded > 0 {
				h.unsyncAll(discarded)
			}
			h.distributeAll(publications)
			h.notifyEagerly()
		}
	}
}

// distributeAll distributes publications and wakes the sinks that received events. It wakes them
// once at the end, and earlier only if there are enough events to fill a sink.
func (h *Hub) distributeAll(publications []publication) {
	h.sending.reset()
	for _, p := range publications {
		for rest := p.events; len(rest) > 0; {
			n := 1
			for n < len(rest) && rest[n].Revision().Main == rest[0].Revision().Main {
				n++
			}
			h.distributeRevision(p.view, rest[:n])
			rest = rest[n:]
			if h.unwokenBytes > h.options.MessageBytes/4 {
				h.wakeSinks()
			}
		}
	}
	h.wakeSinks()
}

func (h *Hub) wakeSinks() {
	for _, s := range h.toWake {
		s.Wake()
	}
	clear(h.toWake)
	h.toWake = h.toWake[:0]
	h.unwokenBytes = 0
}

// idleIfUnused makes the hub idle if there is no watcher and no progress request. Publish then
// discards events without waking the hub. Code that adds a watcher or a progress request must first
// call leaveIdle, with mu held.
func (h *Hub) idleIfUnused() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.groups.empty() && h.unsyncedCount.Load() == 0 && len(h.progressRequests) == 0 {
		h.inbox.enterIdle()
	}
}

// leaveIdle ends the idle state, so that the hub receives all events published from now on. The
// discarded events count as distributed, because no watcher needed them.
func (h *Hub) leaveIdle() { h.distributed = max(h.distributed, h.inbox.leaveIdle()) }

func (h *Hub) stop() {
	h.mu.Lock()
	h.closed = true
	h.moreUnsynced.Broadcast()
	h.mu.Unlock()
}

// distributeRevision passes the events of one revision to the synced watchers. It matches them
// against the groups, and encodes each group's events once.
func (h *Hub) distributeRevision(view *mvcc.View, events []*mvcc.Event) {
	h.handover.Lock()
	defer h.handover.Unlock()
	h.mu.Lock()
	defer h.mu.Unlock()
	rev := events[0].Revision().Main
	if rev <= h.distributed { // unsyncAll has already left these events to the catch-up workers.
		return
	}
	enc := encoder{values: view.PreviousReader(), events: events, logger: h.logger, remaining: h.budget.encoderLimit(&h.options)}
	for i, e := range events {
		h.unwokenBytes += e.Size(nil)
		match := func(g *group) {
			if !g.wants(e) {
				return
			}
			if len(g.matched) == 0 {
				h.matchedGroups = append(h.matchedGroups, g)
			}
			g.matched = append(g.matched, int32(i))
		}
		if e.Len() == 1 {
			h.groups.visit(e.Key(), match)
		} else {
			h.groups.visitBulk(e, match)
		}
	}
	for _, g := range h.matchedGroups {
		enc.span = g.span()
		enc.bulk = nil
		if enc.fitting(g.matched, g.prevKV, 0) > 0 {
			b := enc.batch(g.matched, g.prevKV)
			h.deliver(g, &b)
		} else { // It is too large to encode here. The workers do that under Options.Processors.
			h.unsyncGroup(g, rev)
		}
		g.matched = g.matched[:0]
	}
	clear(h.matchedGroups)
	h.matchedGroups = h.matchedGroups[:0]
	h.distributed = rev
	h.replyToProgress()
}

// deliver appends a batch to the sinks of a group's watchers. A watcher whose sink is full becomes
// unsynced, and later reads the batch from history.
func (h *Hub) deliver(g *group, b *batch) {
	for i := 0; i < len(g.watchers); i++ {
		w := g.watchers[i]
		if w.next > b.revision { // The watcher starts at a later revision, or has already read this one from history.
			continue
		}
		ok, needsWake := w.sink.tryPushEvents(w, b)
		if needsWake {
			h.toWake = append(h.toWake, w.sink)
		}
		if ok {
			continue
		}
		w.next = b.revision
		h.unsync(w)
		i-- // leaveGroup has put another watcher at this position
	}
}

// unsyncAll makes all watchers unsynced, because the events up to revision rev can only be
// read from history.
func (h *Hub) unsyncAll(rev int64) {
	h.handover.Lock()
	defer h.handover.Unlock()
	h.mu.Lock()
	defer h.mu.Unlock()
	missed := h.distributed + 1
	h.distributed = rev // first, because it determines the watchers' lag
	for _, g := range h.groups.all() {
		h.unsyncGroup(g, missed)
	}
	h.replyToProgress()
}

// unsyncGroup makes a group's watchers unsynced. They must have received all events before revision
// rev.
func (h *Hub) unsyncGroup(g *group, rev int64) {
	for i := len(g.watchers) - 1; i >= 0; i-- {
		w := g.watchers[i]
		w.next = max(w.next, rev)
		h.unsync(w)
	}
}

// metrics holds the watch metrics, under etcd's names.
type metrics struct {
	streams  prometheus.Gauge
	watchers prometheus.Gauge
	pending  prometheus.Gauge
	events   prometheus.Counter
}

func newMetrics(h *Hub, registry prometheus.Registerer) *metrics {
	f := metric.In(registry)
	f.GaugeFunc("etcd_debugging_mvcc_slow_watcher_total", "Unsynced (slow) watchers, which are catching up from history.",
		h.unsyncedCount.Load)
	return &metrics{
		streams:  f.Gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
		watchers: f.Gauge("etcd_debugging_mvcc_watcher_total", "Open watchers."),
		pending:  f.Gauge("etcd_debugging_mvcc_pending_events_total", "Watch events waiting to be sent."),
		events:   f.Counter("etcd_debugging_mvcc_events_total", "Watch events sent by this member."),
	}
}

func (m *metrics) countTaken(msg *Message) {
	if msg.Count > 0 {
		m.pending.Sub(float64(msg.Count))
		m.events.Add(float64(msg.Count))
	}
}
