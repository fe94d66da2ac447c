package listen

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"
)

// ErrRevoked means that a certificate is in the wrong hands. Its connections get no grace.
var ErrRevoked = errors.New("revoked")

// known is the open connections of TLS, which are judged again when the judgement changes.
type known struct {
	mu    sync.Mutex
	conns map[*awaited]*admission
	grace time.Duration // see dismissalGrace
}

// admission is what a connection was let in by.
type admission struct {
	certs  []*x509.Certificate   // as the client has shown them; nil: none was asked for
	chains [][]*x509.Certificate // from the first of them to authorities
	log    *slog.Logger

	dismissed context.Context // see Dismissal
	dismiss   context.CancelFunc
	timer     *time.Timer // for the end of the certificate, or of the grace; may be nil; guarded by known.mu
}

// keep remembers a connection for Review, and judges it by what has changed during its handshake.
func (c *Credentials) keep(a *awaited, state tls.ConnectionState, log *slog.Logger) {
	by := &admission{certs: state.PeerCertificates, chains: state.VerifiedChains, log: log}
	by.dismissed, by.dismiss = context.WithCancel(context.Background())
	c.known.add(a, by, c.terms.EndWithCertificate)
	c.review(a, by)
}

// Review ends the open connections of clients that are not accepted any more. It follows each
// change of the files; who changes what the functions of Terms say has to call it. It does not wait.
func (c *Credentials) Review() {
	for a, by := range c.known.all() {
		c.review(a, by)
	}
}

func (c *Credentials) review(a *awaited, by *admission) {
	if err := c.judgeOpen(c.now.Load(), by); err != nil {
		c.known.end(a, err)
	}
}

// judgeOpen returns why a connection that was let in may not stay.
func (c *Credentials) judgeOpen(s *set, by *admission) error {
	if len(by.certs) == 0 {
		if s.authorities != nil {
			return errors.New("clients have to show a certificate")
		}
		return nil
	}
	if err := s.revoked.check(by.certs); err != nil {
		return err
	}
	if c.terms.RefuseOpen != nil {
		if err := c.terms.RefuseOpen(by.certs[0]); err != nil {
			return err
		}
	}
	if s.authorities == nil || slices.ContainsFunc(by.chains, s.anchors) {
		return nil
	}
	// The client may have shown a way to an authority that was not trusted then.
	_, err := by.certs[0].Verify(x509.VerifyOptions{
		Roots: poolOf(s.authorities), Intermediates: poolOf(by.certs[1:]), KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	})
	return err
}

// anchors reports whether a chain that was verified once has an authority that is trusted. Name and key
// decide, and no date: an authority's certificate may be renewed, and a client's may have ended.
func (s *set) anchors(chain []*x509.Certificate) bool {
	for _, cert := range chain {
		for _, trusted := range s.authorities {
			if bytes.Equal(cert.RawSubject, trusted.RawSubject) && bytes.Equal(cert.RawSubjectPublicKeyInfo, trusted.RawSubjectPublicKeyInfo) {
				return true
			}
		}
	}
	return false
}

func (k *known) add(a *awaited, by *admission, endWithCertificate bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.conns[a], a.known = by, k
	if endWithCertificate && len(by.certs) > 0 {
		last := by.certs[0].NotAfter
		by.timer = time.AfterFunc(time.Until(last), func() { k.end(a, fmt.Errorf("the certificate has expired at %s", last.Format(time.RFC3339))) })
	}
}

func (k *known) remove(a *awaited) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if by := k.conns[a]; by != nil && by.timer != nil {
		by.timer.Stop()
	}
	delete(k.conns, a)
}

// all returns the connections, and what they were let in by.
func (k *known) all() map[*awaited]*admission {
	k.mu.Lock()
	defer k.mu.Unlock()
	return maps.Clone(k.conns)
}

// find returns nil for a connection that was closed.
func (k *known) find(a *awaited) *admission {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.conns[a]
}

// end dismisses a connection. One whose certificate is revoked is closed at once.
func (k *known) end(a *awaited, why error) {
	by := k.dismiss(a)
	if errors.Is(why, ErrRevoked) {
		a.Close() //nolint:errcheck // whoever serves it reports the end
	}
	if by == nil {
		return
	}
	name := ""
	if len(by.certs) > 0 {
		name = by.certs[0].Subject.CommonName
	}
	by.log.Info("a connection is ended: its certificate is not accepted any more", "remote-addr", a.RemoteAddr().String(), "common-name", name, "error", why)
}

// dismiss begins the grace of a connection. It returns nil if that has begun, or the connection is closed.
func (k *known) dismiss(a *awaited) *admission {
	k.mu.Lock()
	defer k.mu.Unlock()
	by := k.conns[a]
	if by == nil || by.dismissed.Err() != nil {
		return nil
	}
	if by.timer != nil {
		by.timer.Stop()
	}
	by.timer = time.AfterFunc(k.grace, func() { a.Close() }) //nolint:errcheck // whoever serves it reports the end
	by.dismiss()
	return by
}
