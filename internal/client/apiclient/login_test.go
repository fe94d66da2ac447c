package apiclient

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestLoginAtAnyTriesFurtherEndpointsOnlyIfNeeded(t *testing.T) {
	failures := map[string]error{
		"learner":  rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner),
		"down":     errors.New("connection refused"),
		"password": rpctypes.ErrAuthFailed,
	}
	for _, c := range []struct {
		endpoints []string
		token     string
		err       error
		attempts  int32
	}{
		{[]string{"first", "second"}, "first", nil, 1},
		{[]string{"hung", "learner", "third"}, "third", nil, 3},
		{[]string{"password", "second"}, "", failures["password"], 1},
		{[]string{"learner", "down", "learner"}, "", failures["down"], 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			var attempts atomic.Int32
			login, err := LoginAtAny(c.endpoints, func(ctx context.Context, endpoint string) (string, error) {
				attempts.Add(1)
				if endpoint == "hung" {
					<-ctx.Done()
					return "", ctx.Err()
				}
				if err := failures[endpoint]; err != nil {
					return "", err
				}
				return endpoint, nil
			})
			if login.Token != c.token || !errors.Is(err, c.err) || attempts.Load() != c.attempts {
				t.Errorf("%q: token %q and %v after %d attempts", c.endpoints, login.Token, err, attempts.Load())
			}
		})
	}
}
