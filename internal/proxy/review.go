package proxy

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"

	"kvd/internal/transport/listen"
)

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
