package apiclient

import (
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/base/clock"
)

// loginStagger is the delay between login attempts at successive endpoints. In a healthy cluster
// the first attempt succeeds before the others start, so only one member has to verify the
// password.
const loginStagger = 200 * time.Millisecond

// Login is a successful login at one endpoint.
type Login struct {
	Endpoint string
	Token    string // empty if authentication is disabled
}

// LoginAtAny calls loginAt for the endpoints concurrently, with staggered starts, and returns the
// first success. A wrong password cancels all attempts. If all attempts fail, it prefers an error
// other than a learner's rejection.
func LoginAtAny(endpoints []string, loginAt func(ctx context.Context, endpoint string) (token string, err error)) (Login, error) {
	type attempt struct {
		login Login
		err   error
	}
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	attempts := make(chan attempt, len(endpoints))
	for i, endpoint := range endpoints {
		running.Go(func() {
			if i > 0 && clock.Sleep(ctx, time.Duration(i)*loginStagger) != nil {
				return
			}
			token, err := loginAt(ctx, endpoint)
			attempts <- attempt{Login{endpoint, token}, err}
		})
	}
	var failure error
	for range endpoints {
		a := <-attempts
		if a.err == nil || errors.Is(a.err, rpctypes.ErrAuthFailed) {
			return a.login, a.err
		}
		if failure == nil || errors.Is(failure, rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner)) {
			failure = a.err
		}
	}
	return Login{}, failure
}

// IsNoPasswordUser reports whether a login failed because the user was created without a password.
// The API has no error code for that, and no other request reveals it.
func IsNoPasswordUser(err error) bool {
	return err != nil && strings.Contains(err.Error(), "password was given for no password user")
}
