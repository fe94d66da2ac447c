package listen

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"time"
)

// Expiry is the expiration time of a loaded file.
type Expiry struct {
	What string // "certificate", "client certificate", "trusted CA" or "CRL"
	File string
	At   time.Time
	Life time.Duration // the length of the validity period
}

// Expiries returns the expiration times of the loaded files. For a certificate, this is the
// earliest expiration in its chain. For a CA file, it is the latest expiration of any certificate
// in the file. A CRL expires when its next update is due, but it stays in use after that.
func (c *Credentials) Expiries() []Expiry { return c.current.Load().expiries }

func (s *credentialSet) addPairExpiry(what, file string, pair *tls.Certificate) {
	if pair == nil {
		return
	}
	s.addExpiry(what, file, slices.MinFunc(chainOf(pair), byExpiry))
}

func byExpiry(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }

// chainOf returns the certificate chain of a key pair, skipping certificates that cannot be parsed.
func chainOf(pair *tls.Certificate) []*x509.Certificate {
	chain := []*x509.Certificate{pair.Leaf}
	for _, der := range pair.Certificate[1:] {
		if cert, err := x509.ParseCertificate(der); err == nil {
			chain = append(chain, cert)
		}
	}
	return chain
}

func (s *credentialSet) addExpiry(what, file string, cert *x509.Certificate) {
	s.expiries = append(s.expiries, Expiry{what, file, cert.NotAfter, cert.NotAfter.Sub(cert.NotBefore)})
}

// parseCertificates parses every block of a PEM text as a certificate. As in etcd, any other kind
// of block is an error.
func parseCertificates(text []byte) ([]*x509.Certificate, error) {
	var certs []*x509.Certificate
	for {
		var block *pem.Block
		if block, text = pem.Decode(text); block == nil {
			break
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("block %d: %w", len(certs)+1, err)
		}
		certs = append(certs, cert)
	}
	if len(certs) == 0 {
		return nil, errors.New("no certificate found")
	}
	return certs, nil
}
