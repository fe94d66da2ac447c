package pki

import (
	"crypto"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"strings"
	"time"
)

// MaxClientValidity is the longest validity period of a client certificate. Client certificates are
// not renewed automatically.
const MaxClientValidity = 5 * 365 * 24 * time.Hour

// ClientCertificate holds what a client needs in addition to its private key, in PEM.
type ClientCertificate struct {
	Certificate []byte    `json:"certificate"`
	Clients     []byte    `json:"authorities"` // the client's trust bundle
	NotAfter    time.Time `json:"ends"`
}

// SignClient issues a client certificate for a user.
func (a *CA) SignClient(key crypto.PublicKey, user string, validity time.Duration) (*ClientCertificate, error) {
	var errs []error
	if user == "" || strings.ContainsAny(user, " \t\r\n") {
		errs = append(errs, fmt.Errorf("invalid user name %q for a certificate: it must not be empty or "+
			"contain white space", user))
	}
	if validity <= 0 || validity > MaxClientValidity {
		errs = append(errs, fmt.Errorf("invalid certificate lifetime %v: it must be positive and at most %v",
			validity, MaxClientValidity))
	}
	if len(errs) > 0 {
		return nil, errors.Join(errs...)
	}
	k := a.current()
	now := a.now()
	template := &x509.Certificate{
		SerialNumber: serial(), Subject: pkix.Name{CommonName: user},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(validity),
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	cert, err := k.clients.issue(template, key)
	if err != nil {
		return nil, err
	}
	record := issuedRecord{User: user, Issued: now, NotAfter: template.NotAfter, Issuer: k.clients.active().id()}
	if err := a.recordIssued(record, template.SerialNumber, now); err != nil {
		return nil, err
	}
	return &ClientCertificate{
		Certificate: cert,
		Clients:     append(k.clients.pem(), k.clients.parentRoots()...),
		NotAfter:    template.NotAfter,
	}, nil
}
