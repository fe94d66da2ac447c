package authority

import (
	"crypto"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"strings"
	"time"
)

// MaxClientValidity is how long a certificate for a program can be good: nobody renews it
// unasked.
const MaxClientValidity = 5 * 365 * 24 * time.Hour

// ClientCertificate is what a program needs beside its key, in PEM.
type ClientCertificate struct {
	Certificate []byte    `json:"certificate"`
	Clients     []byte    `json:"authorities"` // whom it trusts
	NotAfter    time.Time `json:"ends"`
}

// SignClient signs the key of a program that calls the cluster as a user.
func (a *Authority) SignClient(key crypto.PublicKey, user string, life time.Duration) (*ClientCertificate, error) {
	var faults []error
	if user == "" || strings.ContainsAny(user, " \t\r\n") {
		faults = append(faults, fmt.Errorf("%q is no name for the user of a certificate", user))
	}
	if life <= 0 || life > MaxClientValidity {
		faults = append(faults, fmt.Errorf("a certificate cannot live for %v: want up to %v", life, MaxClientValidity))
	}
	if len(faults) > 0 {
		return nil, errors.Join(faults...)
	}
	k, now := a.current(), a.now()
	form := &x509.Certificate{
		SerialNumber: serial(), Subject: pkix.Name{CommonName: user},
		NotBefore: now.Add(-clockSkew), NotAfter: now.Add(life),
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	by := signing(k.clients)
	cert, err := by[0].sign(form, key)
	if err != nil {
		return nil, err
	}
	if err := a.recordIssued(issued{User: user, Issued: now, NotAfter: form.NotAfter, Signer: by[0].id()}, form.SerialNumber, now); err != nil {
		return nil, err
	}
	return &ClientCertificate{
		Certificate: append(cert, chain(by)...), Clients: append(trusted(k.clients), companyRoots(k.clients)...), NotAfter: form.NotAfter,
	}, nil
}
