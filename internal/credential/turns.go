package credential

import (
	"context"
	"slices"
	"sync"
)

// turns hands out a few slots. The names that wait take turns, so that a thousand callers of one
// name are in the way of another name no more than one is.
type turns struct {
	mu      sync.Mutex
	free    int                     // slots; 0 while anybody waits
	room    int                     // for further callers to wait
	waiting map[string][]chan error // by name, oldest first, never empty; nil is sent with a slot
	order   []string                // the names in waiting, whose turn is next first
}

func newTurns(slots, room int) *turns {
	return &turns{free: slots, room: room, waiting: map[string][]chan error{}}
}

// acquire waits for a slot, which the caller has to release. The errors are ErrBusy and those of ctx.
func (t *turns) acquire(ctx context.Context, name string) error {
	answer := t.enqueue(name)
	select {
	case err := <-answer:
		return err
	case <-ctx.Done():
	}
	if !t.leave(name, answer) && <-answer == nil {
		t.release()
	}
	return ctx.Err()
}

// enqueue returns where a caller is answered.
func (t *turns) enqueue(name string) chan error {
	answer := make(chan error, 1)
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.free > 0:
		t.free--
		answer <- nil
	case t.room == 0 && !t.displaceLocked(name):
		answer <- ErrBusy
	default:
		if len(t.waiting[name]) == 0 {
			t.order = append(t.order, name)
		}
		t.waiting[name] = append(t.waiting[name], answer)
		t.room--
	}
	return answer
}

// displaceLocked makes room for a name: it refuses the last caller of the name that has the most, if
// that still has as many afterwards.
func (t *turns) displaceLocked(name string) bool {
	longest, most := "", 0
	for other, queue := range t.waiting {
		if len(queue) > most {
			longest, most = other, len(queue)
		}
	}
	if most <= len(t.waiting[name])+1 {
		return false
	}
	t.removeLocked(longest, most-1) <- ErrBusy
	return true
}

// leave takes a caller out of the queue. It returns false if that has been answered.
func (t *turns) leave(name string, answer chan error) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	at := slices.Index(t.waiting[name], answer)
	if at >= 0 {
		t.removeLocked(name, at)
	}
	return at >= 0
}

// release gives a slot to the name whose turn it is.
func (t *turns) release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.order) == 0 {
		t.free++
		return
	}
	name := t.order[0]
	t.order = append(slices.Delete(t.order, 0, 1), name)
	t.removeLocked(name, 0) <- nil
}

func (t *turns) removeLocked(name string, at int) chan error {
	answer := t.waiting[name][at]
	t.room++
	if t.waiting[name] = slices.Delete(t.waiting[name], at, at+1); len(t.waiting[name]) == 0 {
		delete(t.waiting, name)
		t.order = slices.DeleteFunc(t.order, func(other string) bool { return other == name })
	}
	return answer
}
