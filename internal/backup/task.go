package backup

import "context"

// task runs background work of a session, one at a time. The session's goroutine owns it, and polls for the
// result. The zero value is idle.
type task[T any] struct {
	stop context.CancelFunc
	done chan T // nil: idle
}

// running reports whether work was started whose result has not been taken.
func (t *task[T]) running() bool { return t.done != nil }

// start starts work. Only cancel ends its context, so that a session can send its last part first.
func (t *task[T]) start(ctx context.Context, work func(context.Context) T) {
	if t.running() {
		panic("backup: a task is started twice")
	}
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	done := make(chan T, 1)
	t.stop, t.done = stop, done
	go func() {
		defer stop()
		done <- work(ctx)
	}()
}

// poll takes the result; false if there is none yet.
func (t *task[T]) poll() (result T, ok bool) {
	select {
	case result = <-t.done:
		t.done = nil
		return result, true
	default:
		return result, false
	}
}

// cancel ends the work, waits for it, and drops its result.
func (t *task[T]) cancel() {
	if t.running() {
		t.stop()
		<-t.done
		t.done = nil
	}
}
