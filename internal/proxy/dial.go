package proxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/url"
	"strings"
	"time"

	"kvd/internal/transport/httpproxy"
	"kvd/internal/transport/listen"
)

// dialTarget is a parsed client URL.
type dialTarget struct {
	network, address string
	authority        string // the :authority of requests; the member's certificate must name its host
	secure           bool
}

// parseDialTarget parses a client URL, or a host and port without a scheme.
func parseDialTarget(text string) (dialTarget, error) {
	if !strings.Contains(text, "://") {
		if path, ok := strings.CutPrefix(text, "unix:"); ok {
			return dialTarget{"unix", path, "localhost", false}, nil
		}
		return dialTarget{"tcp", text, text, false}, nil
	}
	u, err := url.Parse(text)
	if err != nil {
		return dialTarget{}, err
	}
	switch u.Scheme {
	case "http", "https":
		return dialTarget{"tcp", u.Host, u.Host, u.Scheme == "https"}, nil
	case "unix", "unixs":
		return dialTarget{"unix", u.Host + u.Path, "localhost", u.Scheme == "unixs"}, nil
	}
	return dialTarget{}, fmt.Errorf("unsupported scheme in %s; use http, https, unix or unixs", text)
}

// dial connects to a member. With TLS, it offers protocol through ALPN unless protocol is empty.
func (es *endpoints) dial(ctx context.Context, to dialTarget, protocol string) (net.Conn, error) {
	conn, err := httpproxy.Dial(ctx, to.network, to.address)
	if err != nil {
		return nil, err
	}
	conn = listen.Direct(conn)
	if !to.secure {
		return conn, nil
	}
	config := es.tls().Clone()
	config.ServerName = cmp.Or(config.ServerName, (&url.URL{Host: to.authority}).Hostname())
	if protocol != "" {
		config.NextProtos = []string{protocol}
	}
	secured := tls.Client(conn, config)
	if err := secured.HandshakeContext(ctx); err != nil {
		conn.Close()
		return nil, fmt.Errorf("authentication handshake failed: %w", err)
	}
	return secured, nil
}

// reviewGrace is how long open calls may continue after a member's certificate is no longer
// accepted. After a certificate renewal, this applies to all connections that were opened before
// it. A revoked certificate gets no grace period.
const reviewGrace = 5 * time.Second

// review implements rpc.ClientOptions.Review for TLS connections.
func (es *endpoints) review(conn net.Conn) (grace time.Duration, why error) {
	state := conn.(*tls.Conn).ConnectionState()
	if es.reviewServer != nil {
		why = es.reviewServer(&state)
	}
	if expiry := state.PeerCertificates[0].NotAfter; why == nil && time.Now().After(expiry) {
		why = fmt.Errorf("the certificate expired at %s", expiry.Format(time.RFC3339))
	}
	if why == nil {
		return 0, nil
	}
	es.log.Info("closing a connection to a member because its certificate is no longer accepted",
		"remote-addr", conn.RemoteAddr().String(), "error", why)
	if !errors.Is(why, listen.ErrRevoked) {
		grace = reviewGrace
	}
	return grace, fmt.Errorf("the member's certificate is no longer accepted: %w", why)
}
