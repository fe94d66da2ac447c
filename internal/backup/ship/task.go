package ship

import "context"

// task runs a session's background work, one function at a time. The session's goroutine owns the
// task and polls for the result. The zero value is idle.
type task[T any] struct {
	stop context.CancelFunc
	done chan T // nil while idle
}

// running reports whether work has been started and its result has not yet been collected.
func (t *task[T]) running() bool { return t.done != nil }

// start runs work in a new goroutine. Only the cancel method stops the work; canceling ctx does
// not. A session can therefore upload its last segment before its tasks stop.
func (t *task[T]) start(ctx context.Context, work func(context.Context) T) {
	if t.running() {
		panic("backup: task started twice")
	}
	ctx, stop := context.WithCancel(context.WithoutCancel(ctx))
	done := make(chan T, 1)
	t.stop = stop
	t.done = done
	go func() {
		defer stop()
		done <- work(ctx)
	}()
}

// poll collects the result without blocking. It returns false if there is none.
func (t *task[T]) poll() (result T, ok bool) {
	select {
	case result = <-t.done:
		t.done = nil
		return result, true
	default:
		return result, false
	}
}

// cancel stops the work, waits for it to return and discards its result.
func (t *task[T]) cancel() {
	if t.running() {
		t.stop()
		<-t.done
		t.done = nil
	}
}
