package apiclient

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// LogsIn reports whether the clients log in with a password.
func (c *Connector) LogsIn() bool {
	return c.Spec.Auth != nil && c.Spec.Auth.Username != "" && c.Spec.Auth.Password != ""
}

// withToken returns a copy of the connector that does not log in, and sends token if it is not empty.
func (c *Connector) withToken(token string) *Connector {
	other := *c
	other.Spec = c.Spec.Clone()
	other.Spec.Auth = &clientv3.AuthConfig{Token: token}
	return &other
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
		return "", c.ConnectFailed(c, err, timeout)
	}
	return resp.Token, nil
}

// AnyReachable reports whether at least one endpoint accepts a connection.
func (c *Connector) AnyReachable(ctx context.Context) bool {
	return slices.ContainsFunc(c.Spec.Endpoints, func(endpoint string) bool {
		ctx, cancel := context.WithTimeout(ctx, cmp.Or(c.Spec.DialTimeout, c.Timeout))
		defer cancel()
		return c.CheckReachable(ctx, endpoint) == nil
	})
}
