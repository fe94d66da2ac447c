package listen

import (
	"container/list"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"sync"
	"time"
)

// maxPastUses limits how many certificates are remembered after their connections have closed.
const maxPastUses = 4096

// CertificateUse says that a client has presented a certificate.
type CertificateUse struct {
	Cert   *x509.Certificate
	Client string        // the IP address or Unix user ID
	Idle   time.Duration // since the last connection closed or was rejected; 0 while one is open
}

// pastUses remembers when each client certificate was last presented, so that a client that is
// between two connections still counts. When it is full, it forgets the oldest use.
type pastUses struct {
	mu    sync.Mutex
	since time.Time                // no later use has been forgotten
	order list.List                // of pastUse, oldest first
	last  map[string]*list.Element // the elements of order, by signature
}

type pastUse struct {
	cert   *x509.Certificate
	client string
	at     time.Time
}

func (p *pastUses) add(cert *x509.Certificate, client string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	signature := string(cert.Signature)
	if earlier := p.last[signature]; earlier != nil {
		p.order.Remove(earlier)
	}
	p.last[signature] = p.order.PushBack(pastUse{cert, client, time.Now()})
	if len(p.last) > maxPastUses {
		oldest := p.order.Remove(p.order.Front()).(pastUse)
		delete(p.last, string(oldest.cert.Signature))
		p.since = oldest.at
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
		Roots:       poolOf(c.current.Load().trustedCAs),
		CurrentTime: cert.NotAfter,
		KeyUsages:   []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	if _, err := cert.Verify(atExpiry); err == nil {
		c.past.add(cert, conn.client)
	}
}

// Uses returns one use for each certificate and client with an open connection. With
// Policy.EndWithCertificate, it adds the last use of each certificate before that. No certificate
// that was presented within the observed period is missing.
func (c *Credentials) Uses() (uses []CertificateUse, observed time.Duration) {
	type key struct{ signature, client string }
	open := map[key]bool{}
	// A connection becomes a past use before it leaves the set, so read the set first.
	for _, conn := range c.open.all() {
		if len(conn.clientCert.certs) == 0 {
			continue
		}
		cert := conn.clientCert.certs[0]
		if k := (key{string(cert.Signature), conn.client}); !open[k] {
			open[k] = true
			uses = append(uses, CertificateUse{Cert: cert, Client: conn.client})
		}
	}
	c.past.mu.Lock()
	defer c.past.mu.Unlock()
	for signature, element := range c.past.last {
		use := element.Value.(pastUse)
		if !open[key{signature, use.client}] {
			uses = append(uses, CertificateUse{use.cert, use.client, max(time.Since(use.at), 1)})
		}
	}
	return uses, time.Since(c.past.since)
}
