package admission

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

func TestSemaphoreServesClientsRoundRobin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all := NewFairSemaphore(1)
		var order []string // guarded by the semaphore
		testkit.Value(0, all.Acquire(t.Context(), "first"))(t)
		gone, leave := context.WithCancel(t.Context())
		for _, call := range []string{"a1", "a2", "a3", "gone", "b1", "c1"} {
			go func() {
				ctx, client := t.Context(), call[:1]
				if call == "gone" {
					ctx = gone
				}
				if all.Acquire(ctx, client) != nil {
					return
				}
				defer all.Release()
				if order = append(order, call); call == "a1" && all.Yield(ctx, client) == nil {
					order = append(order, call)
				}
			}()
			synctest.Wait()
		}
		leave()
		synctest.Wait()
		all.Release()
		synctest.Wait()
		if got := strings.Join(order, " "); got != "a1 b1 c1 a1 a2 a3" {
			t.Error(got)
		}
		if all.free != 1 || len(all.queues)+len(all.order) != 0 {
			t.Errorf("%d slots are free, and %v wait", all.free, all.order)
		}
	})
}

func TestSemaphoreServesUsersRoundRobin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewBoundedFairSemaphore(0, 10)
		var served []string
		for _, name := range []string{"eve", "eve", "eve", "ann", "bob", "ann"} {
			go func() {
				if s.AcquireAs(t.Context(), "host", name) == nil {
					served = append(served, name)
					s.Release()
				}
			}()
			synctest.Wait()
		}
		s.Release()
		synctest.Wait()
		if want := []string{"eve", "ann", "bob", "eve", "ann", "eve"}; !slices.Equal(served, want) {
			t.Errorf("served %v, want %v", served, want)
		}
		if s.free != 1 || s.waiters != 0 || len(s.queues) > 0 {
			t.Errorf("it is left as %+v", s)
		}
	})
}

func TestManyUsersOfOneHostDelayAnotherHostByOneSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewBoundedFairSemaphore(0, 4)
		var served, refused string
		for _, who := range []struct{ Host, Name string }{{"bad", "1"}, {"bad", "2"}, {"bad", "3"}, {"bad", "4"}, {"bad", "5"}, {"good", "a"}, {"good", "b"}, {"good", "c"}} {
			go func() {
				if s.AcquireAs(t.Context(), who.Host, who.Name) != nil {
					refused += who.Name
					return
				}
				served += who.Name
				s.Release()
			}()
			synctest.Wait()
		}
		s.Release()
		synctest.Wait()
		if served != "1a2b" || refused != "543c" {
			t.Errorf("served %s, refused %s", served, refused)
		}
	})
}

func TestNestedWaitsAreCountedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		waited := time.Second
		ctx := context.WithValue(t.Context(), WaitTimeKey{}, &waited)
		s := NewFairSemaphore(0)
		time.AfterFunc(time.Minute, s.Release)
		wait := BeginWait(ctx)
		testkit.Must(t, s.Acquire(ctx, "client"))
		wait.End()
		if waited != time.Second+time.Minute {
			t.Errorf("waited %v, want 1m1s", waited)
		}
	})
}

func TestACanceledWaiterLeaksNoSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := NewFairSemaphore(1)
		for range 100 { // The waiter may notice either the cancellation or the slot.
			testkit.Must(t, s.Acquire(t.Context(), "holder"))
			ctx, cancel := context.WithCancel(t.Context())
			go func() {
				if s.Acquire(ctx, "waiter") == nil {
					s.Release()
				}
			}()
			synctest.Wait()
			cancel()
			s.Release()
			synctest.Wait()
		}
		if s.free != 1 || s.waiters != 0 {
			t.Errorf("%d slots are free and %d requests wait", s.free, s.waiters)
		}
	})
}

func TestProcessorsKeepOneFreeAndBoundTheWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := NewProcessors(3)
		acquire := func(want time.Duration) (release func()) {
			t.Helper()
			began := time.Now()
			if release = p.Acquire(t.Context()); time.Since(began) != want {
				t.Errorf("it waits for %v, want %v", time.Since(began), want)
			}
			return release
		}
		acquire(0)
		time.AfterFunc(time.Millisecond, acquire(0))
		acquire(time.Millisecond)
		acquire(maxProcessorWait)() // This must not release another holder's processor.
		acquire(maxProcessorWait)
	})
}
