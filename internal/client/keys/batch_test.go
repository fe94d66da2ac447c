package keys

import (
	"errors"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/api/apierror"
	"kvd/internal/limit/usage"
)

func TestBatcherWritesInOrderWithFewRejections(t *testing.T) {
	writes := make([]int, 1000)
	for i := range writes {
		writes[i] = i
	}
	over := func(limit int, err error) func([]int) error {
		return func(part []int) error {
			if len(part) > limit {
				return err
			}
			return nil
		}
	}
	for name, c := range map[string]struct {
		reject      func([]int) error
		maxRequests int
	}{
		"no limit":       {over(100, errors.New("beyond the initial limit")), 10},
		"operations":     {over(30, rpctypes.ErrTooManyOps), 42},
		"bytes":          {over(30, rpctypes.ErrRequestTooLarge), 42},
		"rate":           {over(30, apierror.RoleLimit(usage.Writes, "any text").Err()), 42},
		"rate of 1.15.0": {over(30, status.Error(codes.ResourceExhausted, `etcdserver: the limit writes-per-second=20 of role "r" is reached`)), 42},
		"one key": {func(part []int) error { // Later transactions keep their size.
			if len(part) > 1 && slices.Contains(part, 7) {
				return ErrSplit
			}
			return nil
		}, 24},
	} {
		var written []int
		requests := 0
		err := NewBatcher(100, 1000, func(int) int { return 1 }).Send(writes, func(part []int) error {
			requests++
			err := c.reject(part)
			if err == nil {
				written = append(written, part...)
			}
			return err
		})
		if err != nil || !slices.Equal(written, writes) || requests > c.maxRequests {
			t.Errorf("%s: wrote %d keys in %d requests, want at most %d: %v", name, len(written), requests, c.maxRequests, err)
		}
	}
}

func TestBatcherStopsAtAnErrorThatSplittingCannotAvoid(t *testing.T) {
	conflict := conflictError(entry{key: "requests-per-second"}) // The key resembles the name of a rate limit.
	for failure, want := range map[error]int{rpctypes.ErrNoSpace: 1, rpctypes.ErrRequestTooLarge: 3, conflict: 1} {
		requests := 0
		err := NewBatcher(4, 1000, func(int) int { return 1 }).Send(make([]int, 8), func([]int) error {
			requests++
			return failure
		})
		if !errors.Is(err, failure) || requests != want {
			t.Errorf("%v: ended with %v after %d requests, want %d", failure, err, requests, want)
		}
	}
}
