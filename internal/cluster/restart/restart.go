// Package restart decides when a member can stop without the cluster losing quorum. Package
// upgrades, "kvctl cluster restart" and "kvctl member may-stop" use it. ../DESIGN.md describes
// the protocol.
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

	"kvd/internal/base/clock"
	"kvd/internal/base/metric"
	"kvd/internal/cluster/survey"
	"kvd/internal/replica/rolling"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

const (
	pollInterval  = 500 * time.Millisecond
	checkInterval = 30 * time.Second // between retries of a failed check
	// restartTimeout is how long systemd may take to begin a restart that it has queued.
	restartTimeout = 5 * time.Minute
)

// Dependencies are the components that a Coordinator uses.
type Dependencies struct {
	Surveyor *survey.Surveyor
	Propose  func(ctx context.Context, request *state.Request, raw []byte) (any, error)
	// RequestRestart calls Handle on another member.
	RequestRestart func(ctx context.Context, m member.Member, r rolling.Request) error
	// Serving reports whether the member has finished starting.
	Serving func() bool
	// IsDisputed reports whether a peer reports this member as removed, in a split brain. The member would
	// then exit at its next start.
	IsDisputed func() bool
	// DialsFail reports whether new connections to a connected member keep failing. It may be nil.
	DialsFail func(member.ID) bool
	// PeerURLs holds the URLs that this process was configured to advertise.
	PeerURLs []string
	// Role returns the value of rolling.Member.Role. It may be nil.
	Role func() *rolling.Role
	// Renew resets a lease to its full TTL.
	Renew func(ctx context.Context, id lease.ID) error
	// Supervised is true if the process runs under systemd. Otherwise Restart is not called.
	Supervised bool
	// Check returns an error if the installed binary would fail to start in place of this process.
	Check func(ctx context.Context) error
	// Restart asks systemd to queue a restart of the service.
	Restart  func(ctx context.Context) error
	Logger   *slog.Logger
	Registry prometheus.Registerer
}

// Coordinator runs the restart protocol for one member. All methods are safe for concurrent use.
type Coordinator struct {
	Dependencies
	process string
	gauge   *prometheus.GaugeVec

	// deciding is a semaphore that serializes everything that takes or releases the restart lock.
	// It is held during requests to other members. State must not acquire it, because two members
	// could then wait for each other.
	deciding  chan struct{}
	nextCheck time.Time // guarded by deciding

	mu           sync.Mutex
	pending      bool
	skipCheck    bool
	wait         rolling.Wait
	note         string
	intent       bool      // the member is about to stop, or is checking whether it may
	stopUntil    time.Time // an operator may stop the member until then
	restartUntil time.Time // systemd is expected to stop the member before then
	exiting      bool
	lastLeader   time.Time // when the member last had a leader, or started
}

// New returns a coordinator. Run starts it.
func New(d Dependencies) *Coordinator {
	c := &Coordinator{
		Dependencies: d, process: rand.Text(), deciding: make(chan struct{}, 1), lastLeader: time.Now(),
		gauge: metric.In(d.Registry).Gauges("kvd_restart_pending", "1 while a requested restart is pending, "+
			"labeled by what it is waiting for.", "reason", "detail"),
	}
	c.gauge.WithLabelValues("", "")
	return c
}

// Run carries out a requested restart, and releases the restart lock when the member no longer needs
// it. It returns nil when ctx ends.
func (c *Coordinator) Run(ctx context.Context) error {
	for range clock.Polls(ctx, pollInterval) {
		c.poll(ctx)
	}
	return nil
}

// Stopping marks the member as shutting down, so that other members no longer count it toward
// quorum.
func (c *Coordinator) Stopping() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.exiting = true
}

// Schedule requests a restart of this process, as a package upgrade does.
func (c *Coordinator) Schedule() error { return c.Handle(rolling.Request{Process: c.process}) }

// Handle schedules or cancels a restart of this process. It ignores requests that are addressed to
// an earlier process.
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
		c.Logger.Info("the pending restart was canceled")
	} else if !c.pending {
		c.Logger.Info("a restart was requested; it begins when this member can stop safely")
	}
	c.pending = !r.Cancel
	c.skipCheck = r.SkipCheck
	c.setWaitLocked(rolling.Wait{})
	return nil
}

// MayStop checks whether the member may be stopped now. If so, the member holds the restart lock
// until its next process is serving, Release is called, or the permission expires.
func (c *Coordinator) MayStop(ctx context.Context, skipCheck bool) rolling.Permission {
	return c.mayStop(ctx, attempt{skipCheck: skipCheck})
}

// MayStopForRepair is like MayStop, for a command that restarts the member with settings that it has validated.
func (c *Coordinator) MayStopForRepair(ctx context.Context) rolling.Permission {
	return c.mayStop(ctx, attempt{skipCheck: true, isRepair: true})
}

func (c *Coordinator) mayStop(ctx context.Context, a attempt) rolling.Permission {
	defer c.decide()()
	self, _ := c.Surveyor.View().Members.Find(c.Surveyor.Self)
	p := rolling.Permission{Name: self.Label()}
	c.mu.Lock()
	leaving := c.leavingLocked()
	c.mu.Unlock()
	if leaving {
		p.Wait = rolling.Wait{Reason: rolling.ForStop, Detail: "the restart that is in progress"}
		return p
	}
	began := time.Now()
	p.Note, p.Wait = c.acquire(ctx, a)
	p.Granted = p.Wait.Reason == ""
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.intent {
		c.stopUntil = began.Add(lockTTL)
		p.Seconds = int64(lockTTL / time.Second)
		c.Logger.Info("this member may be stopped; it holds the restart lock", "for", lockTTL)
	}
	c.intent = false
	return p
}

// Release gives up a permission that MayStop granted.
func (c *Coordinator) Release(ctx context.Context) {
	defer c.decide()()
	c.mu.Lock()
	c.stopUntil = time.Time{}
	c.mu.Unlock()
	c.releaseUnneededLock(ctx)
}

// StatusLine returns the restart-related part of the systemd status line, or "".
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
	if c.Surveyor.Replica.Status().Leader != 0 {
		c.lastLeader = time.Now()
	}
	due := c.pending && !c.leavingLocked()
	permitted := time.Now().Before(c.stopUntil)
	next := attempt{skipCheck: c.skipCheck, needsQuorum: true}
	failed := c.wait.Output != ""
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

// restart asks systemd to restart the service. If that fails, the restart stays pending.
func (c *Coordinator) restart(ctx context.Context) {
	err := c.Restart(ctx)
	if err == nil || ctx.Err() != nil {
		return
	}
	c.nextCheck = time.Now().Add(checkInterval)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.restartUntil = time.Time{}
	c.setWaitLocked(rolling.Wait{
		Reason: rolling.ForSystemd, Detail: "systemd to accept the restart (see the journal)",
		Output: err.Error(),
	})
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

// conclude records the result of an attempt, and reports whether the restart should begin.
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
	c.restartUntil = time.Now().Add(restartTimeout)
	c.note = note
	if note == "" {
		c.Logger.Info("restarting: this member holds the restart lock, and the others have quorum without it")
	} else {
		c.Logger.Warn("restarting without waiting for other members", "reason", note)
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
		c.Logger.Error("the restart is postponed, because it would fail", "error", wait.Output)
	} else {
		c.Logger.Info("the restart is postponed", "waiting-for", wait.Detail)
	}
}

// Request forwards a request to a member's coordinator.
func (c *Coordinator) Request(ctx context.Context, id member.ID, r rolling.Request) error {
	if id == c.Surveyor.Self {
		return c.Handle(r)
	}
	m, ok := c.Surveyor.View().Members.Find(id)
	if !ok {
		return fmt.Errorf("member %s: %w", id, member.ErrNotFound)
	}
	ctx, cancel := context.WithTimeout(ctx, survey.RequestTimeout)
	defer cancel()
	return c.RequestRestart(ctx, m.Member, r)
}
