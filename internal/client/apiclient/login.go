package apiclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
	"kvd/internal/base/textfile"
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

// LogsIn reports whether the clients log in with a password.
func (c *Connector) LogsIn() bool {
	return c.Spec.Auth != nil && c.Spec.Auth.Username != "" && c.Spec.Auth.Password != ""
}

// explainPassword adds the likely cause to the error of a login whose password a shell has copied from a file.
func explainPassword(err error, auth *clientv3.AuthConfig) error {
	switch {
	case auth == nil:
	case !utf8.ValidString(auth.Password): // It cannot even be sent.
		return textfile.ErrPasswordEncoding
	case !errors.Is(err, rpctypes.ErrAuthFailed):
	case strings.HasPrefix(auth.Password, "\ufeff"):
		return fmt.Errorf("%w; the password begins with a byte order mark; save its file without one", err)
	case strings.HasSuffix(auth.Password, "\r"):
		return fmt.Errorf("%w; the password ends with a carriage return; save its file with Unix line endings", err)
	}
	return err
}

// withToken returns a copy of the connector that does not log in, and sends token if it is not empty.
func (c *Connector) withToken(token string) *Connector {
	other := *c
	other.Spec = c.Spec.Clone()
	other.Spec.Auth = &clientv3.AuthConfig{Token: token}
	return &other
}

// ForLearner returns a copy of the connector that sends the token of a login at one of the endpoints,
// because a learner rejects logins.
func (c *Connector) ForLearner(endpoints []string) (*Connector, error) {
	login, err := LoginAtAny(endpoints, c.LoginAt)
	return c.withToken(login.Token), err
}

// LoginAt logs in at one endpoint and returns the token, or "" if authentication is disabled.
func (c *Connector) LoginAt(ctx context.Context, endpoint string) (string, error) {
	client, err := c.withToken("").Dial(c.Logger.Named("etcd-client"), endpoint)
	if err != nil {
		return "", err
	}
	defer client.Close()
	timeout := cmp.Or(c.Spec.DialTimeout, c.Timeout)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	resp, err := client.Authenticate(ctx, c.Spec.Auth.Username, c.Spec.Auth.Password)
	switch {
	case errors.Is(err, rpctypes.ErrAuthNotEnabled):
		return "", nil
	case err != nil:
		return "", c.ConnectFailed(c, explainPassword(err, c.Spec.Auth), timeout)
	}
	return resp.Token, nil
}

// AnyMayListen reports whether an endpoint accepts a connection or stays silent, as a starting member does.
func (c *Connector) AnyMayListen(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	return slices.ContainsFunc(c.Spec.Endpoints, func(endpoint string) bool {
		err := c.CheckReachable(ctx, endpoint)
		return err == nil || errors.Is(err, context.DeadlineExceeded)
	})
}
