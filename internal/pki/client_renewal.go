package pki

import (
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
)

// ErrRenewalDenied means that only an operator can replace a client certificate.
var ErrRenewalDenied = errors.New("the certificate cannot be renewed")

// RenewClient returns the successor of a renewable certificate, or nil if the renewal is not due. The caller must
// have verified that the client has the private key, and that its user exists.
//
// Renewal is idempotent: all clients that share the key get the same serial number and validity period. No number
// of requests can therefore grow the records or the revocation lists.
func (a *CA) RenewClient(cert *x509.Certificate) (*adminclient.ClientCertificate, error) {
	// One snapshot of the keys both verifies and signs. Otherwise, a concurrent rotation step could carry the holder
	// of a stolen CA key into the new CA.
	k := a.current()
	records, err := a.unexpired()
	if err != nil {
		return nil, err
	}
	now := a.now()
	if reason := k.renewalDenial(cert, records, now); reason != "" {
		return nil, fmt.Errorf("%w: %s", ErrRenewalDenied, reason)
	}
	serial := clientcert.SerialOf(cert)
	current := issuedCertificate{serial, records[string(serial)]}
	if now.Before(current.period().DueAt()) {
		return nil, nil
	}
	return a.issueClient(k, cert.PublicKey, current.successor(records, now))
}

// renewalDenial returns the reason why a certificate may not be renewed, or "" if it may.
func (k *keys) renewalDenial(cert *x509.Certificate, records map[string]issuedRecord, now time.Time) string {
	serial := clientcert.SerialOf(cert)
	record, isOnRecord := records[string(serial)]
	switch {
	case !clientcert.IsRenewable(cert):
		return "it was issued without --renewable"
	case !validAt(cert, now):
		return "it has expired or is not valid yet"
	case k.clients.issuerOf(cert) != k.clients.active():
		return "its CA has been replaced"
	case revokedIn(records).hasKey(serial.Key()):
		return "its key is revoked"
	case !isOnRecord || record.User != cert.Subject.CommonName: // An operator could neither list nor revoke it.
		return "this signer has no record of it"
	}
	return ""
}

// successor returns the certificate that has already renewed c, or else a new one.
func (c issuedCertificate) successor(records map[string]issuedRecord, now time.Time) issuedCertificate {
	lifetime := c.period().Lifetime()
	for _, other := range unrevoked(records) {
		isEquivalent := other.identity() == c.identity() && other.serial.IsRenewable() &&
			other.Issuer == c.Issuer && other.period().Lifetime() == lifetime
		isFresh := !now.Before(other.Issued.Add(-clientcert.Backdating)) && now.Before(other.period().DueAt())
		if isEquivalent && isFresh {
			return other
		}
	}
	c.serial = clientcert.NewSerial(c.serial.Key(), true)
	c.Issued = now
	c.NotAfter = now.Add(lifetime)
	return c
}
