package rpc

import (
	"context"
	"sync"
	"time"
)

// callContext is the part of a call that tracks whether the client is still waiting. It is safe for
// concurrent use.
type callContext struct {
	deadline time.Time // zero if there is none; set before the call is shared

	mu        sync.Mutex
	running   bool // the handler has started and has not finished
	abandoned bool // the client is no longer waiting for a response
	expired   bool // the deadline has passed
	lingering bool // Stream.Linger was called because the handler outlived its stream
	derived   context.Context
	cancel    context.CancelFunc
	work      Canceler // cancels an asynchronous response; may be nil
}

// begin marks the call as running.
func (c *callContext) begin() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running = true
}

// Deadline implements context.Context.
func (c *callContext) Deadline() (time.Time, bool) { return c.deadline, !c.deadline.IsZero() }

// Done implements context.Context.
func (c *callContext) Done() <-chan struct{} { return c.std().Done() }

// Err implements context.Context.
func (c *callContext) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.errLocked()
}

func (c *callContext) errLocked() error {
	switch {
	case c.derived != nil:
		return c.derived.Err()
	case c.expired:
		return context.DeadlineExceeded
	case c.abandoned:
		return context.Canceled
	}
	return nil
}

// std returns a standard-library context that is canceled together with this one. Few calls need
// it, so it is created on first use.
func (c *callContext) std() context.Context {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.derived == nil {
		if c.deadline.IsZero() {
			c.derived, c.cancel = context.WithCancel(context.Background())
		} else {
			c.derived, c.cancel = context.WithDeadline(context.Background(), c.deadline)
		}
		if c.abandoned {
			c.cancel()
		}
	}
	return c.derived
}

// cancelBy registers work to be canceled if the client stops waiting. If the client has already
// stopped waiting, cancelBy cancels the work immediately.
func (c *callContext) cancelBy(work Canceler) {
	c.mu.Lock()
	c.work = work
	err := c.errLocked()
	c.mu.Unlock()
	if err != nil {
		c.cancelWork(err)
	}
}

func (c *callContext) cancelWork(why error) {
	c.mu.Lock()
	work := c.work
	c.work = nil
	c.mu.Unlock()
	if work != nil {
		work.Cancel(why)
	}
}
