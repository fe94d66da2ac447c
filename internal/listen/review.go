package listen

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"
)

// ErrRevoked means that a certificate is in the wrong hands. Its connections get no grace.
var ErrRevoked = errors.New("revoked")

// dismissalGrace is how long a connection stays open whose certificate is not accepted any more. After a
// renewal that is so for every connection from before: its calls are answered meanwhile, and further
// ones come by a new connection.
const dismissalGrace = 5 * time.Second

// track keeps a connection for Review, and judges it by what has changed during its handshake.
func (c *Credentials) track(conn *conn) {
	state := conn.secured.ConnectionState()
	conn.certs, conn.chains, conn.reviewedIn = state.PeerCertificates, state.VerifiedChains, &c.open
	if c.terms.EndWithCertificate && len(conn.certs) > 0 {
		expiry := conn.certs[0].NotAfter
		conn.mu.Lock()
		conn.setTimerLocked(time.Until(expiry), func() {
			c.disconnect(conn, fmt.Errorf("the certificate has expired at %s", expiry.Format(time.RFC3339)))
		})
		conn.mu.Unlock()
	}
	c.open.add(conn)
	c.review(conn)
}

// Review ends the open connections of clients that are not accepted any more. It follows each
// change of the files; who changes what the functions of Terms say has to call it. It does not wait.
func (c *Credentials) Review() {
	for _, conn := range c.open.all() {
		c.review(conn)
	}
}

func (c *Credentials) review(conn *conn) {
	if err := c.judgeOpen(c.now.Load(), conn); err != nil {
		c.disconnect(conn, err)
	}
}

// judgeOpen returns why a connection that was let in may not stay.
func (c *Credentials) judgeOpen(s *set, by *conn) error {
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

// disconnect dismisses a connection. One whose certificate is revoked is closed at once.
func (c *Credentials) disconnect(conn *conn, why error) {
	first := conn.closeAfter(c.grace)
	if errors.Is(why, ErrRevoked) {
		conn.abort()
	}
	if !first {
		return
	}
	name := ""
	if len(conn.certs) > 0 {
		name = conn.certs[0].Subject.CommonName
	}
	conn.log.Info("a connection is ended: its certificate is not accepted any more", "remote-addr", conn.RemoteAddr().String(), "common-name", name, "error", why)
}
