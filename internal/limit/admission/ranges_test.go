package admission

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
)

// hold reserves bytes in a budget that has space for them.
func hold(t *testing.T, b *RangeBudget, a *Account, bytes int64) *Reservation {
	t.Helper()
	r := b.Reserve(a, nil)
	if !r.Try(bytes) {
		t.Fatalf("no space for %d bytes beside %d", bytes, b.used.Load())
	}
	return r
}

// enqueue starts a waiter in a synctest bubble. The channel receives its reservation once it is granted.
func enqueue(t *testing.T, b *RangeBudget, a *Account, bytes int64, granted chan<- *Reservation) {
	t.Helper()
	go func() {
		r := b.Reserve(a, nil)
		if err := r.Await(t.Context(), bytes); err != nil {
			t.Error(err)
		}
		granted <- r
	}()
	synctest.Wait()
}

func TestOneCallerCannotExhaustTheRangeBudget(t *testing.T) {
	b := &RangeBudget{limit: 16 << 20, currentLimit: func() int64 { return 8 << 20 }}
	var greedy, other Account
	hold(t, b, &greedy, 8<<20)
	hold(t, b, &greedy, 512<<10)
	if err := b.Reserve(&greedy, nil).Add(budgetStep); !errors.Is(err, ErrMemoryBusy) {
		t.Errorf("beyond its half of the reserve: %v", err)
	}
	hold(t, b, &other, 512<<10)
}

func TestWaitersForMemoryAreServedRoundRobin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, granted := &RangeBudget{limit: 1000}, make(chan *Reservation)
		greedy, other := &Account{}, &Account{}
		r := hold(t, b, greedy, 900)
		for _, a := range []*Account{greedy, greedy, greedy, other} {
			enqueue(t, b, a, 900, granted)
		}
		var order []*Account
		for range 4 {
			r.Release()
			r = <-granted
			order = append(order, r.account)
		}
		if r.Release(); !slices.Equal(order, []*Account{greedy, other, greedy, greedy}) || b.used.Load() != 0 {
			t.Errorf("the other account is served as number %d; %d bytes are left", slices.Index(order, other)+1, b.used.Load())
		}
	})
}

func TestOvertakingEndsWhenTheFirstWaiterWouldFitExactly(t *testing.T) {
	for _, tc := range []struct {
		held     int64 // by a response that has not overtaken the waiter
		overtake bool
	}{{held: 0}, {held: 200}, {held: 201, overtake: true}} {
		synctest.Test(t, func(t *testing.T) {
			b, granted := &RangeBudget{limit: 1000}, make(chan *Reservation, 1)
			slow := hold(t, b, &Account{}, 300)
			enqueue(t, b, &Account{}, 800, granted)
			medium := hold(t, b, &Account{}, 400)
			slow.shrink(tc.held)
			if got := b.Reserve(&Account{}, nil).Try(200); got != tc.overtake {
				t.Errorf("beside %d bytes, a medium response overtakes: %t, want %t", tc.held, got, tc.overtake)
			}
			slow.Release()
			medium.Release()
			<-granted
		})
	}
}

func TestAWaiterAboveAReducedLimitIsNotOvertakenForever(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limit := int64(1000)
		b, granted := NewRangeBudget(limit, func() int64 { return limit }), make(chan *Reservation, 1)
		slow := hold(t, b, &Account{}, 300)
		enqueue(t, b, &Account{}, 1000, granted)
		medium := hold(t, b, &Account{}, 300)
		limit = 900
		slow.Release()
		if b.Reserve(&Account{}, nil).Try(300) {
			t.Error("a medium response overtakes although only overtaking responses hold memory")
		}
		medium.Release()
		<-granted
	})
}

func TestALargeWaiterBlocksOthersOnlyWhenTheyAreInItsWay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, granted := &RangeBudget{limit: 1000}, make(chan *Reservation, 1)
		slow := hold(t, b, &Account{}, 300)
		enqueue(t, b, &Account{}, 1000, granted)
		medium := hold(t, b, &Account{}, 300)
		slow.Release()
		if b.Reserve(&Account{}, nil).Try(300) {
			t.Error("medium responses can starve the large one")
		}
		hold(t, b, &Account{}, 50)
		medium.Release()
		<-granted
	})
}
