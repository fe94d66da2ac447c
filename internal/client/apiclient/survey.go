package apiclient

import (
	"context"
	"crypto/tls"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/doctor"
)

// DoctorClient returns the client through which package doctor reaches the members. It uses the
// credentials from the command line or, where those are missing, this host's certificates.
func (c *Connector) DoctorClient() *doctor.Client {
	connectorFor := c.PerEndpoint()
	asPeer := sync.OnceValue(c.asPeer)
	named := c.Spec.Auth != nil || c.Spec.Secure.Cert != ""
	return &doctor.Client{
		Endpoints:      c.Spec.Endpoints,
		Timeout:        c.Timeout,
		HasCredentials: named,
		Anonymous:      func(endpoint string) bool { return !named && !strings.HasPrefix(endpoint, "unix") },
		Dial:           c.surveyDialer(connectorFor),
		CheckReachable: func(ctx context.Context, endpoint string) error {
			return connectorFor(endpoint).CheckReachable(ctx, endpoint)
		},
		Get: func(ctx context.Context, endpoint, path string) (*http.Response, error) {
			return connectorFor(endpoint).Get(ctx, endpoint, path)
		},
		TLS: func(url string, peer bool) *tls.Config {
			as := connectorFor(url)
			if peer {
				as = asPeer()
			}
			config, _ := as.TLSConfig(url) // Dial reports unreadable TLS files
			return config
		},
		SendToPeer: func(url string, r *http.Request) (*http.Response, error) {
			if asPeer() == c {
				return nil, errors.New("cannot read this host's certificate")
			}
			return asPeer().Do(url, r)
		},
		Usage: FetchUsage,
	}
}

// surveyDialer returns the Dial function for doctor.Client.
//
// A login goes through the Raft log, so a member with a hung disk does not respond to it, and a
// learner rejects it. A client for several endpoints therefore connects to the first endpoint that
// accepts the login, and a client for a learner reuses that endpoint's token. Every other endpoint
// gets its own login, because it may belong to a different cluster.
func (c *Connector) surveyDialer(connectorFor func(endpoint string) *Connector) func(...string) (*clientv3.Client, error) {
	firstLogin := sync.OnceValues(func() (Login, error) { return LoginAtAny(c.Spec.Endpoints, c.LoginAt) })
	return func(endpoints ...string) (*clientv3.Client, error) {
		as := c
		log := c.Logger.Named("etcd-client")
		if len(endpoints) == 1 && !slices.Contains(c.Spec.Endpoints, endpoints[0]) {
			as = connectorFor(endpoints[0])
			log = c.Logger.Named("client")
		}
		if c.LogsIn() && len(endpoints) > 1 {
			login, err := firstLogin()
			if err != nil {
				return nil, err
			}
			return as.withToken(login.Token).Dial(log, login.Endpoint)
		}
		client, err := as.Dial(log, endpoints...)
		if !doctor.IsLearnerRejection(err) {
			return client, err
		}
		login, err := firstLogin()
		if err != nil {
			return nil, err
		}
		return as.withToken(login.Token).Dial(log, endpoints...)
	}
}
