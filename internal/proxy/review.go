package proxy

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"time"

	"kvd/internal/listen"
)

// reviewGrace is how long calls may go on at a member whose certificate is not accepted any more, unless that
// is revoked. After a renewal that is so for every connection from before.
const reviewGrace = 5 * time.Second

// review is the rpc.ClientOptions.Review of connections with TLS.
func (es *endpoints) review(conn net.Conn) (grace time.Duration, why error) {
	state := conn.(*tls.Conn).ConnectionState()
	if es.reviewServer != nil {
		why = es.reviewServer(&state)
	}
	if expiry := state.PeerCertificates[0].NotAfter; why == nil && time.Now().After(expiry) {
		why = fmt.Errorf("it has expired at %s", expiry.Format(time.RFC3339))
	}
	if why == nil {
		return 0, nil
	}
	es.log.Info("a connection to a member is ended: its certificate is not accepted any more", "remote-addr", conn.RemoteAddr().String(), "error", why)
	if !errors.Is(why, listen.ErrRevoked) {
		grace = reviewGrace
	}
	return grace, fmt.Errorf("the member's certificate is not accepted any more: %w", why)
}
