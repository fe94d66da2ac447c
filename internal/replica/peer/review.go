package peer

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"time"

	"kvd/internal/transport/listen"
)

const (
	// reviewInterval is how often a server's certificate is checked again while its response is
	// read.
	reviewInterval = time.Second
	// reviewGrace is how long a response is still read after its certificate is no longer trusted.
	// It gives a legitimate member time to end the stream without losing messages. A revoked
	// certificate gets no grace period.
	reviewGrace = 5 * time.Second
)

// reviewedBody is a response body that fails once the server's certificate is no longer trusted. It
// checks only when a read returns. A silent stream delivers nothing, and the silence uses up its
// grace period.
type reviewedBody struct {
	io.ReadCloser
	state      *tls.ConnectionState
	review     func(*tls.ConnectionState) error
	next       time.Time // time of the next check
	rejectedAt time.Time // when the certificate first failed the check; zero while it is trusted
}

func (b *reviewedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	now := time.Now()
	if now.Before(b.next) {
		return n, err
	}
	wasSilent := now.Sub(b.next) >= reviewGrace
	graceIsOver := !b.rejectedAt.IsZero() && now.Sub(b.rejectedAt) >= reviewGrace
	switch why := b.review(b.state); {
	case why == nil:
		b.rejectedAt = time.Time{}
	case errors.Is(why, listen.ErrRevoked), wasSilent, graceIsOver:
		return 0, fmt.Errorf("the peer's certificate is no longer trusted: %w", why)
	case b.rejectedAt.IsZero():
		b.rejectedAt = now
	}
	b.next = now.Add(reviewInterval)
	return n, err
}
