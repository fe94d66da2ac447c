package apiclient

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/doctor"
	"kvd/internal/transport/localhost"
)

// Transport connects to the endpoints of one cluster.
type Transport struct {
	Spec   *clientv3.ConfigSpec // endpoints and TLS files
	Logger *zap.Logger
	Local  LocalMember
	// UseLocal allows the local socket to replace Local.Endpoint; see DialContext.
	UseLocal bool
}

// TLSConfig returns the TLS configuration for an endpoint, or nil if the endpoint does not use
// https.
func (t Transport) TLSConfig(endpoint string) (*tls.Config, error) {
	if !strings.HasPrefix(endpoint, "https://") {
		return nil, nil
	}
	cfg, err := newClientConfig(&clientv3.ConfigSpec{Endpoints: []string{endpoint}, Secure: t.Spec.Secure}, t.Logger)
	if err != nil {
		return nil, err
	}
	return cfg.TLS, nil
}

// CheckReachable opens a connection to an endpoint and closes it again. Unlike the client library,
// which retries forever, it returns the reason for a failure.
func (t Transport) CheckReachable(ctx context.Context, endpoint string) error {
	network, address := "tcp", addressOf(endpoint)
	if strings.HasPrefix(endpoint, "unix:") || strings.HasPrefix(endpoint, "unixs:") {
		_, address, _ = strings.Cut(endpoint, ":")
		network, address = "unix", strings.TrimPrefix(address, "//")
	}
	secure, err := t.TLSConfig(endpoint)
	if err != nil {
		return err
	}
	var conn net.Conn
	if secure == nil {
		conn, err = t.DialContext(ctx, network, address)
	} else {
		conn, err = localhost.DialTLS(ctx, secure, network, address)
	}
	if err != nil {
		return err
	}
	return conn.Close()
}

// addressOf returns a network endpoint without its scheme and any trailing slash.
func addressOf(endpoint string) string {
	if u, err := url.Parse(endpoint); err == nil && u.Host != "" {
		return u.Host
	}
	return endpoint
}

// socketPath returns the path of a Unix socket endpoint. It accepts unix:///run/x and gRPC's form
// unix:/run/x.
func socketPath(endpoint string) (path string, local bool) {
	path, local = strings.CutPrefix(endpoint, "unix:")
	return strings.TrimPrefix(path, "//"), local
}

func httpURL(endpoint, path string) string {
	if _, local := socketPath(endpoint); local { // the dialer selects the socket, so the host is a placeholder
		endpoint = "http://localhost"
	}
	if !strings.Contains(endpoint, "://") {
		endpoint = "http://" + endpoint
	}
	return endpoint + path
}

// Get sends an HTTP GET request for path to an endpoint. The caller closes the response body.
func (t Transport) Get(ctx context.Context, endpoint, path string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, httpURL(endpoint, path), nil)
	if err != nil {
		return nil, err
	}
	return t.Do(endpoint, req)
}

// Do sends an HTTP request to an endpoint. The caller closes the response body.
func (t Transport) Do(endpoint string, req *http.Request) (*http.Response, error) {
	secure, err := t.TLSConfig(endpoint)
	if err != nil {
		return nil, err
	}
	dial := t.DialContext
	if path, local := socketPath(endpoint); local {
		dial = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", path)
		}
	} else if secure != nil {
		dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			return localhost.Dial(ctx, new(net.Dialer), network, address)
		}
	}
	client := &http.Client{Transport: &http.Transport{
		TLSClientConfig: secure, DisableKeepAlives: true, DialContext: dial,
	}}
	return client.Do(req)
}

// Gauges returns the metrics of an endpoint that have no labels.
func (t Transport) Gauges(ctx context.Context, endpoint string) (map[string]int64, error) {
	resp, err := t.Get(ctx, endpoint, "/metrics")
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", httpURL(endpoint, "/metrics"), resp.Status)
	}
	return doctor.ReadGauges(resp.Body)
}

// ResidentBytes returns the resident memory of the server at the first endpoint.
func (t Transport) ResidentBytes() (float64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	gauges, err := t.Gauges(ctx, t.Spec.Endpoints[0])
	if resident, ok := gauges["process_resident_memory_bytes"]; ok {
		return float64(resident), nil
	}
	return 0, cmp.Or(err, errors.New("the server does not export this metric"))
}
