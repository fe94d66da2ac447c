package credential

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/crypto/bcrypt"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
)

// busy returns passwords whose only slot is taken.
func busy(maxWaiters int) *Passwords {
	p := NewPasswords(bcrypt.MinCost, nil)
	p.slots = admission.NewBoundedFairSemaphore(0, maxWaiters)
	return p
}

func TestFailedLoginsOfOneUserDoNotLockOutOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxWaiters = 5
		p := busy(maxWaiters)
		hash := testkit.Value(bcrypt.GenerateFromPassword([]byte("right"), bcrypt.MinCost))(t)
		check := func(name, password string) error {
			_, err := p.Check(t.Context(), Login{Name: name}, hash, password)
			return err
		}
		wrong, right := make(chan error, maxWaiters), make(chan error)
		for range maxWaiters {
			go func() { wrong <- check("eve", "wrong") }()
		}
		synctest.Wait()
		if err := check("eve", "wrong"); !errors.Is(err, ErrBusy) {
			t.Errorf("one too many: %v", err)
		}
		go func() { right <- check("ann", "right") }()
		if err := <-wrong; !errors.Is(err, ErrBusy) {
			t.Errorf("the evicted waiter: %v", err)
		}
		p.slots.Release()
		if err := <-right; err != nil {
			t.Errorf("another user: %v", err)
		}
		for range maxWaiters - 1 {
			if err := <-wrong; !errors.Is(err, ErrPassword) {
				t.Errorf("a remaining waiter: %v", err)
			}
		}
	})
}

func TestCanceledLoginLeavesTheQueueAndLeaksNoSlot(t *testing.T) {
	p := busy(1)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := p.Hash(ctx, "x"); !errors.Is(err, context.Canceled) {
		t.Errorf("it is told %v", err)
	}
	p.slots.Release()
	for range 100 {
		if p.acquire(ctx, Login{Name: "ann"}) == nil {
			p.slots.Release()
		}
	}
	// With a canceled context, acquire succeeds only if a slot is free.
	first, second := p.acquire(ctx, Login{}), p.acquire(ctx, Login{})
	if first != nil || !errors.Is(second, context.Canceled) || p.slots.Waiters() != 0 {
		t.Errorf("want one free slot and an empty queue; got %v, %v and %d waiters", first, second, p.slots.Waiters())
	}
}

func TestReadPasswordAcceptsFilesAsEditorsSaveThem(t *testing.T) {
	path := filepath.Join(t.TempDir(), "password")
	read := func(content string) (string, error) {
		testkit.Must(t, os.WriteFile(path, []byte(content), 0o600))
		return ReadPassword(path)
	}
	for _, content := range []string{"a b", "a b\n", "a b\n\n", "\ufeffa b\r\n", "\xff\xfea\x00 \x00b\x00\r\x00\n\x00"} {
		if password, err := read(content); password != "a b" {
			t.Errorf("%q: got %q and the error %v", content, password, err)
		}
	}
	for content, want := range map[string]string{
		"": "is empty", "\ufeff \r\n": "is empty", "root\nsecret": "several lines", "secret\xe4": "UTF-8",
		"secret \n": "white space", "\tsecret": "white space", "secret\u00a0": "white space",
		"s\x00e\x00": "UTF-16", "\xff\xfes\x00e\x00\n": "UTF-16",
		strings.Repeat("secret", 13): "72 bytes",
	} {
		if _, err := read(content); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%q: got the error %v, want %q", content, err, want)
		}
	}
}
