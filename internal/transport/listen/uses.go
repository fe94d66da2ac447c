package listen

import (
	"container/list"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/internal/base/pemfile"
)

// maxPastUses limits how many uses are remembered after their connections have closed.
const maxPastUses = 4096

// CertificateUse says that a client has presented a certificate.
type CertificateUse struct {
	Cert   *x509.Certificate
	Client string        // the IP address or Unix user ID
	Idle   time.Duration // since the last connection closed or was rejected; 0 while one is open
	// FirstHandshake and LastHandshake are the times since this client first and last presented the certificate.
	FirstHandshake, LastHandshake time.Duration
}

// pastUses remembers when each client last presented each certificate, so that a client that is
// between two connections still counts. When it is full, it forgets the oldest use.
type pastUses struct {
	mu     sync.Mutex
	since  time.Time                // no certificate with a later use has been forgotten
	order  list.List                // of pastUse, oldest first
	last   map[useKey]*list.Element // the elements of order
	newest map[string]*list.Element // the last element for each signature
}

type useKey struct{ signature, client string }

type pastUse struct {
	cert        *x509.Certificate
	client      string
	first, last time.Time // of the handshakes
	closed      time.Time // zero while a connection is open
}

func (u pastUse) key() useKey { return useKey{string(u.cert.Signature), u.client} }

// including returns u, extended by the handshakes of other.
func (u pastUse) including(other pastUse) pastUse {
	if other.first.Before(u.first) {
		u.first = other.first
	}
	if other.last.After(u.last) {
		u.last = other.last
	}
	return u
}

func (p *pastUses) add(cert *x509.Certificate, client string, handshake time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	use := pastUse{cert, client, handshake, handshake, time.Now()}
	key := use.key()
	if same := p.newest[key.signature]; same != nil {
		use.cert = same.Value.(pastUse).cert // Keep one copy for all clients.
	}
	if earlier := p.last[key]; earlier != nil {
		use = use.including(p.order.Remove(earlier).(pastUse))
	}
	p.last[key] = p.order.PushBack(use)
	p.newest[key.signature] = p.last[key]
	if len(p.last) <= maxPastUses {
		return
	}
	front := p.order.Front()
	oldest := p.order.Remove(front).(pastUse)
	key = oldest.key()
	delete(p.last, key)
	if p.newest[key.signature] == front {
		delete(p.newest, key.signature)
		p.since = oldest.closed
	}
}

// noteExpired records the certificate of a failed handshake if its expiry was the only fault.
// Verifying it keeps an outsider from adding names to the record.
func (c *Credentials) noteExpired(conn *conn, err error) {
	failed, ok := errors.AsType[*tls.CertificateVerificationError](err)
	if !ok || !c.policy.EndWithCertificate || len(failed.UnverifiedCertificates) == 0 {
		return
	}
	cert := failed.UnverifiedCertificates[0]
	if time.Now().Before(cert.NotAfter) {
		return
	}
	atExpiry := x509.VerifyOptions{
		Roots:       pemfile.Pool(c.current.Load().trustedCAs),
		CurrentTime: cert.NotAfter,
		KeyUsages:   []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	if _, err := cert.Verify(atExpiry); err == nil {
		c.past.add(cert, conn.client, time.Now())
	}
}

// Uses returns one use for each certificate and client with an open connection. With
// Policy.EndWithCertificate, it adds the uses whose connections have closed. No certificate
// that was presented within the observed period is missing.
func (c *Credentials) Uses() (uses []CertificateUse, observed time.Duration) {
	all := map[useKey]pastUse{}
	add := func(use pastUse) {
		if open, ok := all[use.key()]; ok {
			use = open.including(use)
		}
		all[use.key()] = use
	}
	// A connection becomes a past use before it leaves the set, so read the set first.
	for _, conn := range c.open.all() {
		if certs := conn.clientCert.certs; len(certs) > 0 {
			add(pastUse{cert: certs[0], client: conn.client, first: conn.securedAt, last: conn.securedAt})
		}
	}
	c.past.mu.Lock()
	defer c.past.mu.Unlock()
	for _, element := range c.past.last {
		add(element.Value.(pastUse))
	}
	now := time.Now()
	for _, u := range all {
		use := CertificateUse{Cert: u.cert, Client: u.client, FirstHandshake: now.Sub(u.first), LastHandshake: now.Sub(u.last)}
		if !u.closed.IsZero() {
			use.Idle = max(now.Sub(u.closed), 1)
		}
		uses = append(uses, use)
	}
	return uses, now.Sub(c.past.since)
}

// RetryTime is how long a client counts as failing after a failed handshake. gRPC retries about every two minutes.
const RetryTime = 3 * time.Minute

// maxFailingClients limits how many clients are named. The others share one entry for each reason.
const maxFailingClients = 10

// FailingClient is a client whose handshakes fail because of a certificate. It has no name, because
// anyone can put any name into a certificate that is not verified.
type FailingClient struct {
	Client, Reason string
	First, Last    time.Time
}

type failingClients struct {
	mu  sync.Mutex
	all []FailingClient
}

// failureReason returns "" if a handshake has failed for another reason than a certificate. That includes
// a missing client certificate, which is normal for a load balancer's health check.
func (c *Credentials) failureReason(err error) string {
	_, unverified := errors.AsType[*tls.CertificateVerificationError](err)
	if unverified || errors.Is(err, ErrRevoked) || errors.Is(err, errNotAllowed) {
		return "the member rejects the client's certificate"
	}
	if !c.policy.ReportDistrust {
		return ""
	}
	// crypto/tls does not export the type of a received alert.
	alert, ok := errors.AsType[*net.OpError](err)
	if ok && alert.Op == "remote error" && strings.Contains(alert.Err.Error(), "certificate") {
		return "the client rejects the member's certificate"
	}
	return ""
}

func (c *Credentials) noteFailure(client string, err error) {
	reason := c.failureReason(err)
	if reason == "" {
		return
	}
	f := &c.failing
	f.mu.Lock()
	defer f.mu.Unlock()
	f.pruneLocked()
	isSame := func(other FailingClient) bool { return other.Client == client && other.Reason == reason }
	if len(f.all) >= maxFailingClients && !slices.ContainsFunc(f.all, isSame) {
		client = "other addresses"
	}
	now := time.Now()
	if at := slices.IndexFunc(f.all, isSame); at >= 0 {
		f.all[at].Last = now
	} else {
		f.all = append(f.all, FailingClient{client, reason, now, now})
	}
}

func (f *failingClients) pruneLocked() {
	f.all = slices.DeleteFunc(f.all, func(c FailingClient) bool { return time.Since(c.Last) > RetryTime })
}

// FailingClients returns the clients whose handshake has failed within RetryTime.
func (c *Credentials) FailingClients() []FailingClient {
	c.failing.mu.Lock()
	defer c.failing.mu.Unlock()
	c.failing.pruneLocked()
	return slices.Clone(c.failing.all)
}
