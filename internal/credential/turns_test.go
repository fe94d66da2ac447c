package credential

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"golang.org/x/crypto/bcrypt"

	"kvd/internal/testkit"
)

// busy returns passwords whose only slot is taken.
func busy(room int) *Passwords {
	p := NewPasswords(bcrypt.MinCost, nil)
	p.turns = newTurns(0, room)
	return p
}

func TestNamesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := newTurns(0, 10)
		var served []string
		for _, name := range []string{"eve", "eve", "eve", "ann", "bob", "ann"} {
			go func() {
				if turns.acquire(t.Context(), Login{Name: name}) == nil {
					served = append(served, name)
					turns.release()
				}
			}()
			synctest.Wait()
		}
		turns.release()
		synctest.Wait()
		if want := []string{"eve", "ann", "bob", "eve", "ann", "eve"}; !slices.Equal(served, want) {
			t.Errorf("served %v, want %v", served, want)
		}
		if turns.free != 1 || turns.room != 10 || len(turns.waiting) > 0 {
			t.Errorf("it is left as %+v", turns)
		}
	})
}

func TestWrongPasswordsOfOneNameKeepNoOtherOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const room = 5
		p := busy(room)
		hash := testkit.Value(bcrypt.GenerateFromPassword([]byte("right"), bcrypt.MinCost))(t)
		check := func(name, password string) error {
			_, err := p.Check(t.Context(), Login{Name: name}, hash, password)
			return err
		}
		wrong, right := make(chan error, room), make(chan error)
		for range room {
			go func() { wrong <- check("eve", "wrong") }()
		}
		synctest.Wait()
		if err := check("eve", "wrong"); !errors.Is(err, ErrBusy) {
			t.Errorf("one too many: %v", err)
		}
		go func() { right <- check("ann", "right") }()
		if err := <-wrong; !errors.Is(err, ErrBusy) {
			t.Errorf("who makes room: %v", err)
		}
		p.turns.release()
		if err := <-right; err != nil {
			t.Errorf("another user: %v", err)
		}
		for range room - 1 {
			if err := <-wrong; !errors.Is(err, ErrPassword) {
				t.Errorf("who has waited: %v", err)
			}
		}
	})
}

func TestWhoGoesAwayKeepsNoPlaceAndNoSlot(t *testing.T) {
	p := busy(1)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := p.Hash(ctx, "x"); !errors.Is(err, context.Canceled) {
		t.Errorf("it is told %v", err)
	}
	p.turns.release()
	for range 100 { // it has a slot and has gone, and notices either
		if p.turns.acquire(ctx, Login{Name: "ann"}) == nil {
			p.turns.release()
		}
	}
	if p.turns.free != 1 || p.turns.room != 1 {
		t.Errorf("it is left as %+v", p.turns)
	}
}

func TestManyNamesOfOneHostHoldUpAnotherHostForOneTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := newTurns(0, 4)
		var served, refused string
		for _, who := range []Login{{"bad", "1"}, {"bad", "2"}, {"bad", "3"}, {"bad", "4"}, {"bad", "5"}, {"good", "a"}, {"good", "b"}, {"good", "c"}} {
			go func() {
				if turns.acquire(t.Context(), who) != nil {
					refused += who.Name
					return
				}
				served += who.Name
				turns.release()
			}()
			synctest.Wait()
		}
		turns.release()
		synctest.Wait()
		if served != "1a2b" || refused != "543c" {
			t.Errorf("served %s, refused %s", served, refused)
		}
	})
}
