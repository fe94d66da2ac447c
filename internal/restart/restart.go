// Package restart decides when a member may stop without costing the cluster its quorum. It serves
// package upgrades, "kvctl cluster restart" and "kvctl member may-stop". DESIGN.md has the protocol.
package restart

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/clock"
	"kvd/internal/lease"
	"kvd/internal/member"
	"kvd/internal/metric"
	"kvd/internal/replica"
	"kvd/internal/rolling"
	"kvd/internal/state"
)

const (
	pollInterval  = 500 * time.Millisecond
	checkInterval = 30 * time.Second // between two runs of a check that fails
	// restartTimeout is how long systemd may take to begin a restart that it has queued.
	restartTimeout = 5 * time.Minute
	// requestTimeout bounds a barrier, a proposal and a request to another member.
	requestTimeout = 3 * time.Second
)

// Member is what the coordinator needs of the local member. All methods are safe for concurrent use.
type Member interface {
	View() *state.View
	Status() replica.Status
	Propose(ctx context.Context, request *state.Request, raw []byte) (any, error)
	// Barrier returns when View includes every write that was acknowledged before the call.
	Barrier(ctx context.Context) error
}

// Peers reaches the other members. All methods are safe for concurrent use.
type Peers interface {
	// RestartState returns the result of State at a member. A member that has no coordinator
	// is asked for a linearizable read instead, and its state is the zero value.
	RestartState(ctx context.Context, m member.Member) (rolling.Member, error)
	// RequestRestart calls Handle at a member.
	RequestRestart(ctx context.Context, m member.Member, r rolling.Request) error
	// ActiveSince returns since when a member has been connected, or zero if it is not.
	ActiveSince(id member.ID) time.Time
}

// Dependencies are what a Coordinator is made of.
type Dependencies struct {
	ID     member.ID
	Member Member
	Peers  Peers
	// Serving reports whether the member has finished its start.
	Serving func() bool
	// Renew gives a lease its full TTL again.
	Renew func(ctx context.Context, id lease.ID) error
	// Supervised says that the process runs under systemd. Otherwise Check and Restart are not called.
	Supervised bool
	// Check returns why the installed binary would not start in place of this process.
	Check func(ctx context.Context) error
	// Restart has systemd queue a restart of the service.
	Restart  func(ctx context.Context) error
	Log      *slog.Logger
	Registry prometheus.Registerer
}

// Coordinator is a member's part in coordinated restarts. All methods are safe for concurrent use.
type Coordinator struct {
	Dependencies
	process string
	gauge   *prometheus.GaugeVec

	// deciding is a semaphore that serializes everything that takes or releases the restart lock. It is held across
	// requests to other members, so State, which they wait for, must not need it.
	deciding  chan struct{}
	nextCheck time.Time // deciding guards it

	mu           sync.Mutex
	pending      bool
	skipCheck    bool
	wait         rolling.Wait
	note         string
	intent       bool      // the member is about to stop, or is finding out whether it may
	stopUntil    time.Time // an operator may stop the member until then
	restartUntil time.Time // systemd is expected to stop the member before then
	exiting      bool
	lastLeader   time.Time // when the member last had a leader, or started
}

// New returns a coordinator. Run starts it.
func New(d Dependencies) *Coordinator {
	c := &Coordinator{
		Dependencies: d, process: rand.Text(), deciding: make(chan struct{}, 1), lastLeader: time.Now(),
		gauge: metric.In(d.Registry).Gauges("kvd_restart_pending", "1 while a requested restart waits, by what it waits for.", "reason", "detail"),
	}
	c.gauge.WithLabelValues("", "")
	return c
}

// Run carries out a requested restart, and releases the restart lock when the member no longer needs
// it. It returns nil when ctx ends.
func (c *Coordinator) Run(ctx context.Context) error {
	for range clock.Every(ctx, pollInterval) {
		c.poll(ctx)
	}
	return nil
}

// Stopping tells the other members from now on that they cannot count on this one.
func (c *Coordinator) Stopping() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.exiting = true
}

// Schedule requests a restart of this process, as a package upgrade does.
func (c *Coordinator) Schedule() error { return c.Handle(rolling.Request{Process: c.process}) }

// Handle schedules or cancels a restart of this process. It ignores a request for an earlier one.
func (c *Coordinator) Handle(r rolling.Request) error {
	if !c.Supervised {
		return errors.New("the member does not run as a systemd service, so nothing would start it again")
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if r.Process != c.process || c.leavingLocked() {
		return nil
	}
	if r.Cancel {
		c.Log.Info("the pending restart was canceled")
	} else if !c.pending {
		c.Log.Info("a restart was requested; it begins when the cluster can do without this member")
	}
	c.pending, c.skipCheck = !r.Cancel, r.SkipCheck
	c.setWaitLocked(rolling.Wait{})
	return nil
}

// MayStop finds out whether the member may be stopped now. If so, the member holds the restart lock
// until its next process serves, Release is called, or the time in the permission is over.
func (c *Coordinator) MayStop(ctx context.Context, skipCheck bool) rolling.Permission {
	defer c.decide()()
	p := rolling.Permission{Name: nameOf(c.Member.View(), c.ID)}
	c.mu.Lock()
	leaving := c.leavingLocked()
	c.mu.Unlock()
	if leaving {
		p.Wait = rolling.Wait{Reason: rolling.ForStop, Detail: "the restart that is in progress"}
		return p
	}
	began := time.Now()
	p.Note, p.Wait = c.acquire(ctx, attempt{skipCheck: skipCheck})
	p.Granted = p.Wait.Reason == ""
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.intent {
		c.stopUntil, p.Seconds = began.Add(lockTTL), int64(lockTTL/time.Second)
		c.Log.Info("this member may be stopped; it holds the restart lock", "for", lockTTL)
	}
	c.intent = false
	return p
}

// Release gives up the permission of MayStop.
func (c *Coordinator) Release(ctx context.Context) {
	defer c.decide()()
	c.mu.Lock()
	c.stopUntil = time.Time{}
	c.mu.Unlock()
	c.releaseUnneededLock(ctx)
}

// StatusLine returns what systemd's status line says of restarts, or "".
func (c *Coordinator) StatusLine() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.pending && c.leavingLocked():
		return "restart queued"
	case c.pending && c.wait.Reason != "":
		return "restart pending: waiting for " + c.wait.Detail
	case c.pending:
		return "restart pending"
	case time.Now().Before(c.stopUntil):
		return "may be stopped: holds the restart lock"
	}
	return ""
}

// decide takes c.deciding, and returns the function that releases it.
func (c *Coordinator) decide() (done func()) {
	c.deciding <- struct{}{}
	return func() { <-c.deciding }
}

// leavingLocked reports whether the process is being stopped, or systemd has been asked to restart it.
func (c *Coordinator) leavingLocked() bool { return c.exiting || time.Now().Before(c.restartUntil) }

// poll advances a pending restart by one attempt.
func (c *Coordinator) poll(ctx context.Context) {
	defer c.decide()()
	c.mu.Lock()
	if c.Member.Status().Leader != 0 {
		c.lastLeader = time.Now()
	}
	due, permitted := c.pending && !c.leavingLocked(), time.Now().Before(c.stopUntil)
	next, failed := attempt{skipCheck: c.skipCheck, needsQuorum: true}, c.wait.Output != ""
	c.mu.Unlock()
	switch {
	case !due, failed && time.Now().Before(c.nextCheck):
	case permitted: // a restart now would release the lock that the operator relies on
		c.conclude("", rolling.Wait{Reason: rolling.ForStop, Detail: `the stop that "kvctl member may-stop" has allowed`})
	case c.conclude(c.acquire(ctx, next)):
		c.restart(ctx)
	}
	c.releaseUnneededLock(ctx)
}

// restart has systemd restart the service. If that fails, the restart stays pending.
func (c *Coordinator) restart(ctx context.Context) {
	err := c.Restart(ctx)
	if err == nil || ctx.Err() != nil {
		return
	}
	c.nextCheck = time.Now().Add(checkInterval)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.restartUntil = time.Time{}
	c.setWaitLocked(rolling.Wait{Reason: rolling.ForSystemd, Detail: "systemd to accept the restart (see the journal)", Output: err.Error()})
}

// check runs the configuration check.
func (c *Coordinator) check(ctx context.Context) rolling.Wait {
	err := c.Check(ctx)
	if err == nil {
		return rolling.Wait{}
	}
	c.nextCheck = time.Now().Add(checkInterval)
	return rolling.Wait{Reason: rolling.ForCheck, Detail: "the configuration check to pass (see the journal)", Output: err.Error()}
}

// conclude records the result of an attempt, and reports whether the restart is to begin.
func (c *Coordinator) conclude(note string, wait rolling.Wait) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.intent = false
	if !c.pending || c.exiting { // canceled or stopped meanwhile
		return false
	}
	c.setWaitLocked(wait)
	if wait.Reason != "" {
		return false
	}
	c.restartUntil, c.note = time.Now().Add(restartTimeout), note
	if note == "" {
		c.Log.Info("restarting: this member holds the restart lock, and the others have quorum without it")
	} else {
		c.Log.Warn("restarting without waiting for other members", "reason", note)
	}
	return true
}

func (c *Coordinator) setWaitLocked(wait rolling.Wait) {
	if wait == c.wait {
		return
	}
	c.wait = wait
	c.gauge.Reset()
	if wait.Reason == "" {
		c.gauge.WithLabelValues("", "")
		return
	}
	c.gauge.WithLabelValues(string(wait.Reason), wait.Detail).Set(1)
	if wait.Output != "" {
		c.Log.Error("the restart is postponed, because it would fail", "error", wait.Output)
	} else {
		c.Log.Info("the restart is postponed", "waiting-for", wait.Detail)
	}
}

// Request passes a request on to the coordinator of a member.
func (c *Coordinator) Request(ctx context.Context, id member.ID, r rolling.Request) error {
	if id == c.ID {
		return c.Handle(r)
	}
	m, ok := c.Member.View().Members.Member(id)
	if !ok {
		return fmt.Errorf("member %s: %w", id, member.ErrNotFound)
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return c.Peers.RequestRestart(ctx, m, r)
}

// nameOf returns a member's name, or its ID if it has not published one.
func nameOf(v *state.View, id member.ID) string {
	if m, ok := v.Members.Member(id); ok && m.Name != "" {
		return m.Name
	}
	return id.String()
}
