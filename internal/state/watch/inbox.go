package watch

import (
	"sync"

	"kvd/internal/state/mvcc"
)

// inbox is the queue between Publish and the hub. When it exceeds its limit, it discards all events
// and remembers only their newest revision.
//
// The largest publication does not count toward the limit. If one request deletes very many keys,
// queueing its events is much cheaper than making every watcher search the history.
type inbox struct {
	mu           sync.Mutex
	publications []publication
	queued       queueSize // total of all publications
	largest      queueSize // highest event count and highest size of a single publication
	discarded    int64     // newest revision whose events were discarded; 0 for none
	idle         bool      // discard all events without waking the hub; see Hub.idleIfUnused
	wake         chan struct{}
}

// publication holds the arguments of one call of Publish.
type publication struct {
	view     *mvcc.View
	revision int64
	events   []*mvcc.Event
	bytes    int
}

// queueSize is the size of one or more publications.
type queueSize struct{ events, bytes int }

func (in *inbox) put(p publication, o Options) {
	in.mu.Lock()
	if in.idle {
		in.discardLocked(p.revision)
		in.mu.Unlock()
		return
	}
	in.publications = append(in.publications, p)
	in.queued = queueSize{in.queued.events + len(p.events), in.queued.bytes + p.bytes}
	in.largest = queueSize{max(in.largest.events, len(p.events)), max(in.largest.bytes, p.bytes)}
	if in.queued.events-in.largest.events > o.QueueEvents || in.queued.bytes-in.largest.bytes > o.QueueBytes {
		in.discardLocked(p.revision)
	}
	in.mu.Unlock()
	signal(in.wake)
}

func (in *inbox) discard(rev int64) {
	in.mu.Lock()
	in.idle = false
	in.discardLocked(rev)
	in.mu.Unlock()
	signal(in.wake)
}

func (in *inbox) discardLocked(rev int64) {
	in.publications = nil
	in.queued = queueSize{}
	in.largest = queueSize{}
	in.discarded = rev
}

// enterIdle makes the inbox discard events until leaveIdle is called. It does nothing if the hub
// still has work queued.
func (in *inbox) enterIdle() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.idle = in.idle || len(in.publications) == 0 && in.discarded == 0
}

// leaveIdle ends the idle state. It returns the newest revision that was discarded while idle, or 0
// if there is none.
func (in *inbox) leaveIdle() (discarded int64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if !in.idle {
		return 0
	}
	in.idle = false
	discarded = in.discarded
	in.discarded = 0
	return discarded
}

// takeAll empties the inbox. All returned publications are newer than the discarded revision. A
// late signal can wake the hub while the inbox is idle. takeAll then returns nothing, and leaves
// the discarded revision for leaveIdle.
func (in *inbox) takeAll() (publications []publication, discarded int64) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.idle {
		return nil, 0
	}
	publications = in.publications
	discarded = in.discarded
	in.publications = nil
	in.queued = queueSize{}
	in.largest = queueSize{}
	in.discarded = 0
	return publications, discarded
}
