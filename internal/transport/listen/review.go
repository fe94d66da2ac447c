package listen

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"kvd/internal/base/pemfile"
)

// ErrRevoked means that a certificate was revoked. Its connections are closed without a grace
// period.
var ErrRevoked = errors.New("revoked")

// dismissalGrace is how long a connection stays open after its certificate is no longer accepted.
// Replacing the certificates can affect many connections at once. Their open requests can finish in
// this time, and new requests use a new connection.
const dismissalGrace = 5 * time.Second

// track registers a connection for Review. It also reviews the connection once, because the
// credentials may have changed during the handshake.
func (c *Credentials) track(conn *conn) {
	state := conn.secured.ConnectionState()
	conn.clientCert = verified{state.PeerCertificates, state.VerifiedChains}
	conn.securedAt = time.Now()
	conn.reviewedIn = &c.open
	if c.policy.EndWithCertificate && len(conn.clientCert.certs) > 0 {
		conn.rememberedIn = &c.past
		c.scheduleEnd(conn, conn.clientCert.certs[0])
	}
	c.open.add(conn)
	c.review(conn)
}

// scheduleEnd implements Policy.EndWithCertificate.
func (c *Credentials) scheduleEnd(conn *conn, cert *x509.Certificate) {
	conn.mu.Lock()
	defer conn.mu.Unlock()
	if c.policy.ReconnectAt != nil {
		if wait := time.Until(c.policy.ReconnectAt(cert)); wait > 0 {
			conn.setTimerLocked(wait, func() {
				conn.closeAfter(c.grace)
				conn.log.Info("closing a connection so that the client presents its renewed certificate",
					"remote-addr", conn.RemoteAddr().String(), "common-name", cert.Subject.CommonName)
			})
			return
		}
	}
	conn.setTimerLocked(time.Until(cert.NotAfter), func() {
		c.disconnect(conn, fmt.Errorf("the certificate expired at %s", cert.NotAfter.Format(time.RFC3339)))
	})
}

// Review dismisses the open connections whose clients are no longer accepted. It runs automatically
// after each reload. Callers must also run it when the results of the Policy functions change. It
// does not wait for the connections to close.
func (c *Credentials) Review() {
	for _, conn := range c.open.all() {
		c.review(conn)
	}
}

func (c *Credentials) review(conn *conn) {
	if err := c.checkOpen(c.current.Load(), conn); err != nil {
		c.disconnect(conn, err)
	}
}

// verified holds the certificates that a peer presented, leaf first, and their chains to the CAs
// that were trusted at that time.
type verified struct {
	certs  []*x509.Certificate
	chains [][]*x509.Certificate
}

// checkOpen returns an error if an established connection must be closed.
func (c *Credentials) checkOpen(s *credentialSet, conn *conn) error {
	if len(conn.clientCert.certs) == 0 && s.trustedCAs != nil {
		return errors.New("a client certificate is required")
	}
	if len(conn.serverCert.chains) > 0 {
		if err := s.reverify(conn.serverCert, x509.ExtKeyUsageServerAuth); err != nil {
			return fmt.Errorf("the certificate that this member presented on the connection: %w", err)
		}
	}
	return s.recheck(conn.clientCert, c.policy.CheckOpen, x509.ExtKeyUsageClientAuth)
}

// ReviewServer returns an error if the server of an open outgoing connection is no longer accepted.
// The connection must have been established with the configuration that Client returns. It is not
// an error if the server's certificate has expired since the handshake.
func (c *Credentials) ReviewServer(state *tls.ConnectionState) error {
	if c.policy.SkipVerify {
		return nil
	}
	server := verified{state.PeerCertificates, state.VerifiedChains}
	return c.current.Load().recheck(server, c.policy.CheckServer, x509.ExtKeyUsageServerAuth)
}

// recheck returns an error if the current credentials reject a peer's certificate. check may be
// nil.
func (s *credentialSet) recheck(v verified, check func(*x509.Certificate) error, usage x509.ExtKeyUsage) error {
	if err := s.checkCerts(v.certs, check); err != nil || len(v.certs) == 0 {
		return err
	}
	return s.reverify(v, usage)
}

// checkCerts checks certificates against the revocation list, and then passes the leaf to the
// callback, which may be nil.
func (s *credentialSet) checkCerts(certs []*x509.Certificate, check func(*x509.Certificate) error) error {
	if err := s.revoked.check(certs); err != nil || check == nil || len(certs) == 0 {
		return err
	}
	return check(certs[0])
}

// reverify returns an error if a certificate no longer chains to a trusted CA.
func (s *credentialSet) reverify(v verified, usage x509.ExtKeyUsage) error {
	if s.trustedCAs == nil || slices.ContainsFunc(v.chains, s.hasTrustedCA) {
		return nil
	}
	_, err := s.verify(v.certs, usage) // the certificates may chain to a CA that was not trusted during the handshake
	return err
}

func (s *credentialSet) verify(certs []*x509.Certificate, usage x509.ExtKeyUsage) ([][]*x509.Certificate, error) {
	return certs[0].Verify(x509.VerifyOptions{
		Roots:         pemfile.Pool(s.trustedCAs),
		Intermediates: pemfile.Pool(certs[1:]),
		KeyUsages:     []x509.ExtKeyUsage{usage},
	})
}

// hasTrustedCA reports whether a previously verified chain contains a CA that is still trusted. It
// compares only subjects and public keys, not dates, because the CA's certificate may have been
// renewed and the client's may have expired.
func (s *credentialSet) hasTrustedCA(chain []*x509.Certificate) bool {
	for _, cert := range chain {
		for _, trusted := range s.trustedCAs {
			sameSubject := bytes.Equal(cert.RawSubject, trusted.RawSubject)
			if sameSubject && bytes.Equal(cert.RawSubjectPublicKeyInfo, trusted.RawSubjectPublicKeyInfo) {
				return true
			}
		}
	}
	return false
}

// disconnect dismisses a connection. If the certificate was revoked, it closes the connection
// immediately.
func (c *Credentials) disconnect(conn *conn, why error) {
	first := conn.closeAfter(c.grace)
	if errors.Is(why, ErrRevoked) {
		conn.abort()
	}
	if !first {
		return
	}
	name := ""
	if len(conn.clientCert.certs) > 0 {
		name = conn.clientCert.certs[0].Subject.CommonName
	}
	conn.log.Info("closing a connection because its certificate is no longer accepted",
		"remote-addr", conn.RemoteAddr().String(), "common-name", name, "error", why)
}

// ErrUnacceptable means that valid files do not replace those in use, because the member's own certificate would
// be rejected. A start would load them.
var ErrUnacceptable = errors.New("it would be rejected")

const (
	// issuerSkew is how far the clock of a CA may be ahead.
	issuerSkew    = time.Minute
	lookupTimeout = 2 * time.Second
)

// certCheck is one of the checks that a peer with the credentials s applies to a chain.
type certCheck func(s *credentialSet, chain []*x509.Certificate) error

// checkRenewal returns an error if the peers would reject the certificate, or if the new CAs or CRL do.
//
// The peers' settings are unknown, so this side's own stand in for them. A check counts only if the previous
// certificate passed it, because the peers may otherwise not apply it. Once that certificate has expired,
// any other is at least as good.
func (c *Credentials) checkRenewal(previous, fresh *credentialSet, files Files) error {
	if c.policy.Hosts == nil || !c.policy.Mutual || c.policy.SkipVerify || len(c.policy.Hosts()) == 0 {
		return nil
	}
	expiry := slices.MinFunc(slices.Concat(previous.served.certs, previous.presented), byExpiry).NotAfter
	if time.Now().After(expiry) {
		return nil
	}
	compare := func(file string, before, after []*x509.Certificate, checks ...certCheck) error {
		by := "the other members"
		if slices.EqualFunc(before, after, (*x509.Certificate).Equal) {
			by = "the new trusted CAs or CRL"
			checks = checks[:1] // The others depend only on the certificate.
		}
		for _, check := range checks {
			if err := check(fresh, after); err != nil && check(previous, before) == nil {
				return fmt.Errorf("certificate %s: %w by %s: %w", file, ErrUnacceptable, by, err)
			}
		}
		return nil
	}
	err := compare(files.Cert, previous.served.certs, fresh.served.certs,
		checkChain("serverAuth", x509.ExtKeyUsageServerAuth), c.checkAllowed, c.checkHost)
	verifiesClients := fresh.trustedCAs != nil || c.policy.ClientCertAuth
	if err != nil || !verifiesClients {
		return err
	}
	return compare(cmp.Or(files.ClientCert, files.Cert), previous.presented, fresh.presented,
		checkChain("clientAuth", x509.ExtKeyUsageClientAuth), c.checkAllowed, c.checkSource)
}

// checkSharedCAs returns an error if the CA file no longer verifies this side's certificate, and the peer port rejects
// the same file. The first condition alone proves no mistake, because clients may have a CA of their own.
func (c *Credentials) checkSharedCAs(previous, fresh *credentialSet, files Files) error {
	verify := func(s *credentialSet) error {
		return checkChain("any usage", x509.ExtKeyUsageAny)(s, chainOf(&s.server[Both].Certificates[0]))
	}
	if c.policy.Peers == nil || files.TrustedCA == "" || verify(previous) != nil || verify(fresh) == nil {
		return nil
	}
	peers := c.policy.Peers()
	if theirs := peers.Files(); theirs.TrustedCA == files.TrustedCA && errors.Is(peers.Check(theirs), ErrUnacceptable) {
		return fmt.Errorf("certificate %s: %w by the CAs in %s; restore that file", files.Cert, ErrUnacceptable, files.TrustedCA)
	}
	return nil
}

func checkChain(name string, usage x509.ExtKeyUsage) certCheck {
	return func(s *credentialSet, chain []*x509.Certificate) error {
		o := x509.VerifyOptions{Roots: s.client.RootCAs, Intermediates: pemfile.Pool(chain[1:]), KeyUsages: []x509.ExtKeyUsage{usage}}
		if early := time.Until(chain[0].NotBefore); early > 0 && early < issuerSkew {
			o.CurrentTime = chain[0].NotBefore
		}
		if _, err := chain[0].Verify(o); err != nil {
			return fmt.Errorf("verify for %s: %w", name, err)
		}
		return s.revoked.check(chain)
	}
}

func (c *Credentials) checkAllowed(_ *credentialSet, chain []*x509.Certificate) error {
	names := slices.Concat(c.policy.AllowedCNs, c.policy.AllowedHostnames)
	if len(names) > 0 && !c.allowed(chain[0]) {
		return fmt.Errorf("it has none of the allowed names %q", names)
	}
	return nil
}

// checkHost requires only one of the hosts, because peers try all URLs of a member.
func (c *Credentials) checkHost(_ *credentialSet, chain []*x509.Certificate) (err error) {
	for _, host := range c.policy.Hosts() {
		if err = chain[0].VerifyHostname(cmp.Or(c.policy.ServerName, host)); err == nil {
			break
		}
	}
	return err
}

// checkSource also accepts the advertised hosts, which are what the peers see of a member behind NAT.
func (c *Credentials) checkSource(s *credentialSet, chain []*x509.Certificate) (err error) {
	if c.policy.Sources == nil || c.checkHost(s, chain) == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	for _, source := range c.policy.Sources(ctx) {
		if err = checkRemote(ctx, chain[0], &net.TCPAddr{IP: net.ParseIP(source)}); err == nil {
			break
		}
	}
	return err
}
