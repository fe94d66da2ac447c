package credential

import (
	"context"
	"slices"
	"sync"
)

// Login is who wants a password checked: the host that asks, and the name that it gives.
type Login struct{ Host, Name string }

// turns hands out a few slots, round robin by host and within a host by name. So a thousand callers
// of one host are in the way of another host no more than one is, and likewise for the names of a host.
type turns struct {
	mu      sync.Mutex
	free    int      // slots; 0 while a caller waits
	room    int      // for further callers to wait
	waiting []waiter // the first is next
}

type waiter struct {
	Login
	answer chan error // nil is sent with a slot
}

func newTurns(slots, room int) *turns { return &turns{free: slots, room: room} }

// acquire waits for a slot, which the caller has to release. The errors are ErrBusy and those of ctx.
func (t *turns) acquire(ctx context.Context, who Login) error {
	w := waiter{who, make(chan error, 1)}
	t.enqueue(w)
	select {
	case err := <-w.answer:
		return err
	case <-ctx.Done():
	}
	if !t.withdraw(w) && <-w.answer == nil {
		t.release()
	}
	return ctx.Err()
}

func (t *turns) enqueue(w waiter) {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch {
	case t.free > 0:
		t.free--
		w.answer <- nil
	case t.room == 0 && !t.displaceLocked(w.Login):
		w.answer <- ErrBusy
	default:
		t.waiting = append(t.waiting, w)
		t.room--
	}
}

// displaceLocked makes room for a login. It refuses a caller of the host that has the most, if that
// still has as many afterwards; otherwise one of the login's own host, by the same rule for names.
func (t *turns) displaceLocked(who Login) bool {
	hosts, logins := map[string]int{}, map[Login]int{}
	host := who.Host
	for _, w := range t.waiting {
		hosts[w.Host]++
		logins[w.Login]++
	}
	for other, n := range hosts {
		if n > max(hosts[host], hosts[who.Host]+1) {
			host = other
		}
	}
	victim, most := -1, 0
	for i, w := range t.waiting {
		if w.Host == host && logins[w.Login] >= most {
			victim, most = i, logins[w.Login]
		}
	}
	if host == who.Host && most <= logins[who]+1 {
		return false
	}
	t.removeLocked(victim).answer <- ErrBusy
	return true
}

// withdraw takes a caller out of the queue. It returns false if that has been answered.
func (t *turns) withdraw(w waiter) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	at := slices.Index(t.waiting, w)
	if at >= 0 {
		t.removeLocked(at)
	}
	return at >= 0
}

// release gives a slot to the next caller. The others of its host go to the end of the queue, those of
// its name last.
func (t *turns) release() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.waiting) == 0 {
		t.free++
		return
	}
	next := t.removeLocked(0)
	rank := func(w waiter) int {
		switch {
		case w.Host != next.Host:
			return 0
		case w.Name != next.Name:
			return 1
		}
		return 2
	}
	slices.SortStableFunc(t.waiting, func(a, b waiter) int { return rank(a) - rank(b) })
	next.answer <- nil
}

func (t *turns) removeLocked(at int) waiter {
	w := t.waiting[at]
	t.waiting = slices.Delete(t.waiting, at, at+1)
	t.room++
	return w
}
