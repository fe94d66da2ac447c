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
	// verifyInterval is how often a server's certificate is checked again while its response is
	// read.
	verifyInterval = time.Second
	// verifyGrace is how long a response is still read after its certificate is no longer trusted.
	// It gives a legitimate member time to end the stream without losing messages. A revoked
	// certificate gets no grace period.
	verifyGrace = 5 * time.Second
)

// verifiedBody is a response body that fails once the server's certificate is no longer trusted. It
// checks only when a read returns. A silent stream delivers nothing, and the silence uses up its
// grace period.
type verifiedBody struct {
	io.ReadCloser
	state      *tls.ConnectionState
	verify     func(*tls.ConnectionState) error
	next       time.Time // time of the next check
	rejectedAt time.Time // when the certificate first failed the check; zero while it is trusted
}

func (b *verifiedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	now := time.Now()
	if now.Before(b.next) {
		return n, err
	}
	wasSilent := now.Sub(b.next) >= verifyGrace
	graceIsOver := !b.rejectedAt.IsZero() && now.Sub(b.rejectedAt) >= verifyGrace
	switch reason := b.verify(b.state); {
	case reason == nil:
		b.rejectedAt = time.Time{}
	case errors.Is(reason, listen.ErrRevoked), wasSilent, graceIsOver:
		return 0, fmt.Errorf("the peer's certificate is no longer trusted: %w", reason)
	case b.rejectedAt.IsZero():
		b.rejectedAt = now
	}
	b.next = now.Add(verifyInterval)
	return n, err
}
