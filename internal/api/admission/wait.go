package admission

import (
	"context"
	"time"
)

// WaitDeadline returns when a request should stop waiting for admission: after maxWait, or shortly
// before its own deadline. The client then learns that the request was not executed, whereas a
// timeout would leave the outcome unknown.
func WaitDeadline(ctx context.Context, maxWait time.Duration) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		maxWait = min(maxWait, time.Until(deadline)/10*9)
	}
	return time.Now().Add(maxWait)
}

// WaitTimeKey is the context key of a *time.Duration that accumulates the time that a request has waited.
// Only the goroutine that serves the request may access the value.
type WaitTimeKey struct{}

// A Wait measures one period during which a request is blocked.
type Wait struct {
	total  *time.Duration // nil if the context does not accumulate wait time
	before time.Duration
	began  time.Time
}

// BeginWait starts to measure a wait of the request of ctx. Waits may be nested; the time is counted only once.
func BeginWait(ctx context.Context) Wait {
	total, ok := ctx.Value(WaitTimeKey{}).(*time.Duration)
	if !ok {
		return Wait{}
	}
	return Wait{total, *total, time.Now()}
}

// End adds the time since BeginWait to the request's wait time.
func (w Wait) End() {
	if w.total != nil {
		*w.total = w.before + time.Since(w.began)
	}
}
