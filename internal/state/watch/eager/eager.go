// Package eager schedules eager progress notifications, for both members and proxies.
//
// For a short time after a progress request, a watch stream is notified of new revisions without
// further requests. A client that serves consistent reads from a cache, as kube-apiserver does,
// would otherwise wait for its own next poll. The design of package watch has the rules.
package eager

import (
	"sync"
	"time"
)

const (
	// Window is how long after a progress request a stream receives eager notifications. It must outlast
	// kube-apiserver's 100 ms between two requests, with a margin. A long window wastes the rounds on rarely read resources.
	Window = 500 * time.Millisecond
	// Spacing is the time between two rounds of notifications for a single stream. See pauseFor.
	Spacing = 3 * time.Millisecond
	// A round checks every watcher. This many of them count as one more stream.
	watchersPerStream = 1000
)

// Stream is a watch stream. The Notifier holds its lock while it calls these methods.
type Stream interface {
	// ProgressWatchers returns the number of the stream's watchers if all of them have asked for
	// progress notifications, and otherwise 0.
	ProgressWatchers() int
	// NotifyProgress queues a notification unless the client already has the newest revision. It
	// returns false if it cannot do so yet, and is then called again in the next round.
	NotifyProgress() (done bool)
}

// Notifier notifies streams in paced rounds. The first revision after a pause starts a round at once.
// Revisions that follow too closely share the next round, which a timer starts.
//
// All methods must be called with the lock that was passed to NewNotifier. The timer takes that lock,
// and is stopped when the last stream is removed.
type Notifier struct {
	mu        sync.Locker
	until     map[Stream]time.Time // the end of each stream's window
	nextRound time.Time            // the earliest start of the next round
	timer     *time.Timer          // nil unless a round is scheduled
}

// NewNotifier returns a Notifier for streams whose watchers are guarded by mu.
func NewNotifier(mu sync.Locker) *Notifier {
	return &Notifier{mu: mu, until: map[Stream]time.Time{}}
}

// Requested starts or extends the window of a stream that has requested progress.
func (n *Notifier) Requested(s Stream) {
	if s.ProgressWatchers() > 0 {
		n.until[s] = time.Now().Add(Window)
	}
}

// Remove ends a stream's window. It must be called when the stream ends.
func (n *Notifier) Remove(s Stream) {
	delete(n.until, s)
	if len(n.until) == 0 && n.timer != nil && n.timer.Stop() {
		n.timer = nil
	}
}

// Advanced reports that streams may have reached a new revision.
func (n *Notifier) Advanced() {
	if len(n.until) == 0 || n.timer != nil {
		return
	}
	if wait := time.Until(n.nextRound); wait > 0 {
		n.schedule(wait)
		return
	}
	n.runRound()
}

func (n *Notifier) schedule(wait time.Duration) {
	n.timer = time.AfterFunc(wait, func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.timer = nil
		n.runRound()
	})
}

func (n *Notifier) runRound() {
	now := time.Now()
	streams := 0
	isDone := true
	for s, until := range n.until {
		watchers := s.ProgressWatchers()
		if watchers == 0 || now.After(until) {
			delete(n.until, s)
			continue
		}
		streams += 1 + watchers/watchersPerStream
		if !s.NotifyProgress() {
			isDone = false
		}
	}
	pause := pauseFor(streams)
	n.nextRound = now.Add(pause)
	if !isDone {
		n.schedule(pause)
	}
}

// pauseFor returns the pause after a round. It grows with the square of the streams, so the total rate
// falls as more of them share it: notifications that are rarer than a client's own requests only cost
// CPU time. The longest pause is Window, with which a stream receives at most one notification per request.
func pauseFor(streams int) time.Duration {
	n := time.Duration(min(streams, int(Window/Spacing))) // prevents an overflow
	return min(n*n*Spacing, Window)
}
