package peer

import (
	"context"
	"fmt"
	"log/slog"
	"sync"

	"kvd/internal/state/member"
)

// links holds the state that the connections to all other members share. It does not know the
// members themselves.
type links struct {
	o          Options
	self       *identity
	raft       Raft
	logger     *slog.Logger
	limitedLog *limitedLog
	metrics    *metrics
	directory  *directory

	removalReport func(by member.ID) // may be nil

	streams *connector // for streams; has read and write timeouts, and does not reuse connections
	images  *connector // for snapshots
	posts   *connector // for everything else

	ctx      context.Context // canceled when Run must return
	cancel   context.CancelCauseFunc
	tasks    taskGroup
	draining context.Context // canceled when the HTTP server stops
}

// removedBy handles a report from member by that this member was removed. Unless the caller has
// used OnRemovalReport, it makes Run return ErrRemoved.
func (l *links) removedBy(by member.ID) {
	if l.removalReport != nil {
		l.removalReport(by)
		return
	}
	l.cancel(fmt.Errorf("member %s: reported by member %s: %w", l.o.Member, by, ErrRemoved))
}

// taskGroup counts the goroutines and requests that Run waits for.
type taskGroup struct {
	mu      sync.Mutex
	working bool
	running sync.WaitGroup
}

func (c *taskGroup) open() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.working = true
}

// close rejects new tasks and waits for the running ones.
func (c *taskGroup) close() {
	c.mu.Lock()
	c.working = false
	c.mu.Unlock()
	c.running.Wait()
}

// enter adds a task, which must later call done. It returns false if the group is closed.
func (c *taskGroup) enter() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.working {
		c.running.Add(1)
	}
	return c.working
}

func (c *taskGroup) done() { c.running.Done() }

// start runs work in a goroutine, or returns false if the group is closed.
func (c *taskGroup) start(work func()) bool {
	if !c.enter() {
		return false
	}
	go func() {
		defer c.done()
		work()
	}()
	return true
}
