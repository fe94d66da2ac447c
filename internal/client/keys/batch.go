package keys

import (
	"errors"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/api/apierror"
)

// ErrSplit tells a Batcher that some keys of a transaction made it fail, and that it should send
// each half separately.
var ErrSplit = errors.New("the transaction must be split")

// errSlowDown is like ErrSplit, but also makes the later transactions smaller.
var errSlowDown = errors.New("the batch exceeds a rate limit")

// Batcher divides writes into transactions that a cluster accepts.
//
// The API does not reveal the limits of a cluster, so a Batcher learns them. It halves a rejected
// transaction recursively, which also isolates the keys that cannot be written. If the cause applies
// to every transaction of that size, it lowers its limits for the later ones.
//
// A Batcher is safe for concurrent use.
type Batcher[T any] struct {
	size func(T) int

	mu                sync.Mutex
	maxKeys, maxBytes int
}

// NewBatcher returns a Batcher with initial limits per transaction. size returns the bytes that a
// write adds to a request.
func NewBatcher[T any](maxKeys, maxBytes int, size func(T) int) *Batcher[T] {
	return &Batcher[T]{size: size, maxKeys: maxKeys, maxBytes: maxBytes}
}

// Fit returns how many of the first writes go into one transaction. A write that exceeds the limit
// gets a transaction of its own.
func (b *Batcher[T]) Fit(writes []T) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	bytes := 0
	for i, w := range writes {
		bytes += b.size(w)
		if i > 0 && (i >= b.maxKeys || bytes > b.maxBytes) {
			return i
		}
	}
	return len(writes)
}

// Send calls commit for consecutive parts of the writes. It stops at the first error that a smaller
// part cannot avoid, which includes every error for a single write.
func (b *Batcher[T]) Send(writes []T, commit func([]T) error) error {
	for len(writes) > 0 {
		n := b.Fit(writes)
		if err := b.sendOrSplit(writes[:n], commit); err != nil {
			return err
		}
		writes = writes[n:]
	}
	return nil
}

func (b *Batcher[T]) sendOrSplit(part []T, commit func([]T) error) error {
	err := commit(part)
	switch {
	case err == nil || len(part) == 1:
		return err
	case errors.Is(err, rpctypes.ErrTooManyOps), errors.Is(err, errSlowDown), apierror.IsRateLimit(err):
		b.lowerMaxKeys(part)
	case IsTooLarge(err):
		b.lowerMaxBytes(part)
	case !errors.Is(err, ErrSplit) && !needsFewerKeys(err):
		return err
	}
	half := len(part) / 2
	if err := b.Send(part[:half], commit); err != nil {
		return err
	}
	return b.Send(part[half:], commit)
}

func (b *Batcher[T]) lowerMaxKeys(rejected []T) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.maxKeys = min(b.maxKeys, len(rejected)/2)
}

func (b *Batcher[T]) lowerMaxBytes(rejected []T) {
	bytes := 0
	for _, w := range rejected {
		bytes += b.size(w)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.maxBytes = min(b.maxBytes, bytes/2)
}
