package api

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"kvd/internal/base/clock"
)

const (
	// maxProbeTimeout caps the ping timeout for the connections of a caller that is at a limit.
	maxProbeTimeout = 5 * time.Second
	// probePause is how long the result of a round of pings stays valid. It is also the time that a
	// closed connection is given to release its watchers.
	probePause = time.Second
	// maxAdmitPoll is the longest pause between two admission attempts.
	maxAdmitPoll = 100 * time.Millisecond
)

// liveness detects the dead connections of a caller that is at a limit. After a network outage a
// client reconnects, but keepalive may take hours to detect its old connection. The zero value is
// ready to use.
type liveness struct {
	mu          sync.Mutex // acquired after connection.mu
	connections map[*connection]struct{}

	round       sync.Mutex    // guards the fields below; acquired before connection.mu
	unconfirmed []func() bool // one per connection in the current round; returns true once it is known to be in use
	ends        time.Time     // deadline of the current round, or end of the previous one
}

func (l *liveness) add(c *connection) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.connections == nil {
		l.connections = map[*connection]struct{}{}
	}
	l.connections[c] = struct{}{}
}

func (l *liveness) remove(c *connection) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.connections, c)
}

func (l *liveness) all() []*connection {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Keys(l.connections))
}

// mayRelease pings the caller's connections, unless a round of pings is running or has just
// finished. It reports whether any of them may still turn out to be dead or unused.
func (a *account) mayRelease(timeout time.Duration) bool {
	l := &a.liveness
	now := time.Now()
	l.round.Lock()
	defer l.round.Unlock()
	if now.After(l.ends.Add(probePause)) {
		l.unconfirmed = nil
		l.ends = now.Add(timeout + probePause)
		for _, c := range a.liveness.all() {
			responded := c.probe(timeout)
			l.unconfirmed = append(l.unconfirmed, func() bool { return c.releaseIdle(a, now) && responded() })
		}
	}
	l.unconfirmed = slices.DeleteFunc(l.unconfirmed, func(inUse func() bool) bool { return inUse() })
	if len(l.unconfirmed) == 0 && now.Before(l.ends) {
		l.ends = now
	}
	return now.Before(l.ends)
}

// admit calls try() repeatedly until it succeeds, or until pings have ruled out that the caller's
// dead connections cause the failure. It does not give up before minWait has passed. If the final
// error comes from a role limit, admit counts it as a rejection.
func (as *accounts) admit(ctx context.Context, a *account, minWait time.Duration, try func() error) error {
	err := try()
	if err == nil {
		return nil
	}
	began := time.Now()
	for pause := time.Millisecond; ; pause = min(2*pause, maxAdmitPoll) {
		pending := a.mayRelease(as.probeTimeout) && time.Since(began) < as.probeTimeout+probePause
		err = try()
		if err == nil || !pending && time.Since(began) >= minWait {
			return as.countRejection(a, err)
		}
		if clock.Sleep(ctx, pause) != nil {
			return context.Cause(ctx)
		}
	}
}

// probeWatchers pings the connections of all callers that have watchers, at most once per timeout.
func (as *accounts) probeWatchers(timeout time.Duration) {
	now := int64(time.Since(as.since))
	last := as.nextProbe.Load()
	if now < last || !as.nextProbe.CompareAndSwap(last, now+int64(timeout)) {
		return
	}
	as.each(func(a *account) {
		if a.watchers.Load() == 0 {
			return
		}
		for _, c := range a.liveness.all() {
			c.probe(timeout)
		}
	})
}

// absentMembers returns the number of other voters that this member is not connected to.
func (c *core) absentMembers(peers Peers) (absent int64) {
	for _, m := range c.member.View().Members.Members() {
		if m.ID != c.memberID && !m.Learner && peers.ActiveSince(m.ID).IsZero() {
			absent++
		}
	}
	return absent
}
