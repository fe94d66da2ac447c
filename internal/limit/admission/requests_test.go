package admission

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// ledger creates requests and records their events by name.
type ledger struct {
	*RequestBudget
	all    map[string]*Request
	events []string // guarded by RequestBudget.mu
}

func newLedger(l RequestLimits) *ledger {
	return &ledger{RequestBudget: NewRequestBudget(l), all: map[string]*Request{}}
}

// arrive adds n received bytes to each request.
func (l *ledger) arrive(n int, names ...string) {
	for _, name := range names {
		l.request(nil, name).Add(n)
	}
}

func (l *ledger) request(a *Account, name string) *Request {
	if l.all[name] == nil {
		l.all[name] = l.Begin(a, func() { l.events = append(l.events, "end "+name) })
	}
	return l.all[name]
}

// admit calls Admit for each request.
func (l *ledger) admit(a *Account, size int, complete bool, names ...string) {
	for _, name := range names {
		r, admitted := l.request(a, name), func() { l.events = append(l.events, "admit "+name) }
		if complete {
			r.Complete()
		}
		if r.Admit(size, admitted) {
			admitted()
		}
	}
}

func (l *ledger) done(names ...string) {
	for _, name := range names {
		l.all[name].Done()
	}
}

// expect checks the events since its previous call.
func (l *ledger) expect(t *testing.T, events ...string) {
	t.Helper()
	l.mu.Lock()
	defer l.mu.Unlock()
	if !slices.Equal(l.events, events) {
		t.Fatalf("got %q, want %q", l.events, events)
	}
	l.events = nil
}

// finish completes all requests, after which the budget must be empty.
func (l *ledger) finish(t *testing.T) {
	t.Helper()
	for _, r := range l.all {
		r.Done()
	}
	for name, r := range l.all {
		if n := r.account.Bytes(); n != 0 {
			t.Errorf("the caller of %s holds %d bytes", name, n)
		}
	}
	if l.Used() != 0 || l.Waiting() != 0 || l.unadmitted.Len()+l.receiving.Len() != 0 {
		t.Errorf("%d bytes are left, and %d requests wait", l.Used(), l.Waiting())
	}
}

func TestLongestStalledRequestIsAborted(t *testing.T) {
	l := newLedger(RequestLimits{Buffered: 100, From: "a test"})
	defer l.finish(t)
	l.arrive(25, "a", "b", "c", "d")
	l.arrive(0, "a") // This request is still sending.
	l.expect(t)
	l.arrive(30, "d")
	l.expect(t, "end b", "end c")
	if err := l.all["b"].Err(); err == nil || !strings.Contains(err.Error(), "100 bytes buffered; a test") || l.all["a"].Err() != nil || l.Aborted() != 2 {
		t.Errorf("b: %v; a: %v; %d ended", err, l.all["a"].Err(), l.Aborted())
	}
	l.arrive(1000, "b") // Data that still arrives for it is not counted.
	l.done("b", "d", "d")
	l.arrive(1000, "a") // The only request always fits.
	l.expect(t)
}

func TestRequestsThatMakeProgressMayExceedTheBufferedLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLedger(RequestLimits{Buffered: 100, MaxBuffered: 300})
		defer l.finish(t)
		for range 3 {
			for _, name := range []string{"a", "b", "c", "d"} {
				l.arrive(25, name)
				time.Sleep(stalledAfter / 5)
			}
		}
		l.expect(t)
		l.arrive(10, "a")
		l.expect(t, "end b")
		l.done("d")
		time.Sleep(2 * stalledAfter)
		if l.expect(t, "end c"); l.Used() != 85 {
			t.Errorf("%d bytes count", l.Used())
		}
	})
}

const mb = 1 << 20

func TestRequestsWaitUntilOthersAreDone(t *testing.T) {
	l := newLedger(RequestLimits{Admitted: 4 * mb})
	defer l.finish(t)
	l.admit(nil, mb, true, "a", "b", "c", "d", "e", "f")
	l.expect(t, "admit a", "admit b", "admit c")
	l.admit(nil, MaxSmallRequestBytes, true, "small")
	l.expect(t, "admit small")
	l.request(nil, "lock").MayBlock = true
	l.admit(nil, mb, true, "lock")
	l.expect(t, "admit lock")
	l.done("d", "b")
	l.expect(t, "admit e")
	l.admit(nil, 10*mb, true, "huge")
	l.done("a", "c", "e")
	l.expect(t, "admit f")
	l.done("f")
	l.expect(t, "admit huge")
}

func TestWaitingCallersGetFairShares(t *testing.T) {
	l := newLedger(RequestLimits{Admitted: 16 * mb / 3})
	defer l.finish(t)
	var greedy, other Account
	l.admit(&greedy, mb, true, "g1", "g2", "g3", "g4", "g5", "g6", "g7")
	l.expect(t, "admit g1", "admit g2", "admit g3", "admit g4") // A single caller may use the whole lane.
	l.admit(&other, mb, true, "o1", "o2", "o3")
	l.expect(t, "admit o1")
	l.done("g1", "g2")
	if l.expect(t, "admit o2"); greedy.Bytes() != 2*mb || other.Bytes() != 2*mb {
		t.Errorf("they hold %d and %d bytes", greedy.Bytes(), other.Bytes())
	}
	l.done("g3", "o1")
	l.expect(t, "admit g5", "admit o3")
}

func TestStalledAdmittedRequestIsAbortedForWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLedger(RequestLimits{Admitted: 4 * mb})
		defer l.finish(t)
		l.admit(nil, mb, true, "complete")
		l.admit(nil, mb, false, "slow", "trickling")
		l.expect(t, "admit complete", "admit slow", "admit trickling")
		pass := func(seconds int) {
			for range seconds {
				l.arrive(minProgress, "slow")
				l.arrive(1, "trickling")
				time.Sleep(time.Second)
			}
		}
		pass(60)
		l.expect(t)
		l.admit(nil, mb, true, "next", "in vain")
		pass(1)
		l.expect(t, "admit next", "end trickling")
		pass(int(maxBlocked / time.Second))
		l.expect(t, "end in vain")
	})
}

func TestWaitDoesNotBlockOnceARequestIsDecided(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLedger(RequestLimits{Admitted: mb, Buffered: mb})
		defer l.finish(t)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		l.arrive(mb, "aborted", "fitting")
		l.expect(t, "end aborted")
		if err := l.all["aborted"].Wait(ctx, mb); err == nil || ctx.Err() != nil {
			t.Errorf("an aborted request: %v", err)
		}
		if err := l.all["fitting"].Wait(ctx, mb); err != nil {
			t.Errorf("a request that fits: %v", err)
		}
	})
}

func TestWaitReturnsOnAdmissionAbortOrDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLedger(RequestLimits{Admitted: mb})
		defer l.finish(t)
		l.admit(nil, mb, true, "first")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := l.request(nil, "impatient").Wait(ctx, mb); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("at its deadline: %v", err)
		}
		l.done("impatient")
		if err := l.request(nil, "patient").Wait(t.Context(), mb); err == nil {
			t.Error("it is admitted although the budget is full")
		}
		time.AfterFunc(time.Second, l.all["first"].Done)
		if err := l.request(nil, "lucky").Wait(t.Context(), mb); err != nil {
			t.Error(err)
		}
	})
}
