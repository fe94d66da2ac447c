package replica

import (
	"context"
	"time"
)

// reply completes a call to the loop. It must be called exactly once, and it does not block.
type reply[T any] func(T, error)

// waitingCall is a call that the loop cannot complete yet, with its deadline.
type waitingCall[T any] struct {
	reply reply[T]
	due   time.Time
}

// replyToAll completes all calls with the zero value and err.
func replyToAll[T any](calls []waitingCall[T], err error) {
	var none T
	for _, w := range calls {
		w.reply(none, err)
	}
}

// dropOverdue fails the calls that are past their deadline with err, and returns the others.
func dropOverdue[T any](in []waitingCall[T], now time.Time, err error) []waitingCall[T] {
	var none T
	kept := in[:0]
	for _, w := range in {
		if now.Before(w.due) {
			kept = append(kept, w)
			continue
		}
		w.reply(none, err)
	}
	clear(in[len(kept):])
	return kept
}

// result holds the return values of a call to another goroutine.
type result[T any] struct {
	value T
	err   error
}

// callLoop runs f in the loop's next round and waits for its reply.
func callLoop[T any](ctx context.Context, r *Replica, f func(*loop, reply[T])) (none T, err error) {
	done := make(chan result[T], 1)
	err = r.inbox.queueCall(func(l *loop) {
		f(l, func(value T, err error) { done <- result[T]{value, err} })
	})
	if err != nil {
		return none, err
	}
	return awaitResult(ctx, done, r.applier.ended) // the loop exits before the applier
}

// awaitResult waits for a result on done. It returns ErrStopped if ended is closed and no result
// has arrived.
func awaitResult[T any](ctx context.Context, done <-chan result[T], ended <-chan struct{}) (none T, err error) {
	select {
	case res := <-done:
		return res.value, res.err
	case <-ctx.Done():
		return none, ctx.Err()
	case <-ended:
	}
	select {
	case res := <-done:
		return res.value, res.err
	default:
		return none, ErrStopped
	}
}

// awaitError is awaitResult for work that returns only an error. It calls start with the function
// that reports that error.
func awaitError(ctx context.Context, ended <-chan struct{}, start func(done func(error))) error {
	done := make(chan result[struct{}], 1)
	start(func(err error) { done <- result[struct{}]{err: err} })
	_, err := awaitResult(ctx, done, ended)
	return err
}
