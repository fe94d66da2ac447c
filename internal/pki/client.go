package pki

import (
	"cmp"
	"crypto"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
)

// MaxClientValidity is the longest validity period of a client certificate.
const MaxClientValidity = 5 * 365 * 24 * time.Hour

// SignClient issues a client certificate for a user. If the key has a recent one with the same lifetime, the result
// has that serial number and validity period, so repeating a request adds no record.
func (a *CA) SignClient(key crypto.PublicKey, user string, validity time.Duration) (*adminclient.ClientCertificate, error) {
	return a.signClient(key, user, validity, false)
}

// SignRenewableClient is like SignClient, but the holder of the key can renew the certificate with RenewClient.
func (a *CA) SignRenewableClient(key crypto.PublicKey, user string, validity time.Duration) (*adminclient.ClientCertificate, error) {
	return a.signClient(key, user, validity, true)
}

func (a *CA) signClient(key crypto.PublicKey, user string, validity time.Duration, renewable bool) (*adminclient.ClientCertificate, error) {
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
	keyInfo, err := x509.MarshalPKIXPublicKey(key)
	if err != nil {
		return nil, err
	}
	id := clientcert.IdentifyKey(keyInfo)
	everIssued, err := a.issuedRecords()
	if err != nil {
		return nil, err
	}
	if revokedIn(everIssued).hasCertificateFor(id) {
		return nil, fmt.Errorf("%w; empty or delete %s.key to get a new key", clientcert.ErrKeyRevoked, user)
	}
	records, err := a.unexpired()
	if err != nil {
		return nil, err
	}
	isOtherKind := func(c issuedCertificate) bool { return c.serial.Key() == id && c.serial.IsRenewable() != renewable }
	if slices.ContainsFunc(unrevoked(records), isOtherKind) {
		return nil, clientcert.ErrMixedKinds
	}
	k := a.current()
	now := a.now()
	record := issuedRecord{User: user, Issued: now, NotAfter: now.Add(validity), Issuer: k.clients.active().id()}
	if present := findNewest(records, record.Issuer)[clientIdentity{user, id}]; present.standsInFor(record) {
		return a.issueClient(k, key, present)
	}
	return a.issueClient(k, key, issuedCertificate{clientcert.NewSerial(id, renewable), record})
}

// standsInFor reports whether a new certificate for the same user and key is needless. That holds only for the first
// third of the lifetime, so that a job that renews at any fixed interval never lets the certificate come close to
// its expiry by skipping a turn.
func (r issuedRecord) standsInFor(wanted issuedRecord) bool {
	lifetime := wanted.period().Lifetime()
	age := wanted.Issued.Sub(r.Issued)
	isFresh := age > -clientcert.Backdating && age < lifetime/3
	return r.Issuer == wanted.Issuer && r.period().Lifetime() == lifetime && isFresh
}

// issueClient signs and records a client certificate.
func (a *CA) issueClient(k *keys, key crypto.PublicKey, c issuedCertificate) (*adminclient.ClientCertificate, error) {
	template := &x509.Certificate{
		SerialNumber: c.serial.Number(), Subject: pkix.Name{CommonName: c.User},
		NotBefore: c.Issued.Add(-clientcert.Backdating), NotAfter: c.NotAfter,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	cert, err := k.clients.issue(template, key)
	if err != nil {
		return nil, err
	}
	if err := a.mergeIssued(map[string]issuedRecord{string(c.serial): c.issuedRecord}); err != nil {
		return nil, err
	}
	return &adminclient.ClientCertificate{
		Certificate: cert,
		Clients:     k.clients.clientBundle(),
		NotAfter:    template.NotAfter,
	}, nil
}

// issuedCertificate is a record with its serial number.
type issuedCertificate struct {
	serial clientcert.Serial
	issuedRecord
}

// clientIdentity is what a certificate shares with the one that replaces it. One user may have a key on each host,
// so the name alone does not say which files have been renewed. The empty key stands for any of the user's keys.
type clientIdentity struct {
	user string
	key  clientcert.KeyID
}

func (c issuedCertificate) identity() clientIdentity { return clientIdentity{c.User, c.serial.Key()} }

// unrevoked returns the certificates that are not revoked, oldest first.
func unrevoked(records map[string]issuedRecord) (all []issuedCertificate) {
	for serial, record := range records {
		if !record.Revoked {
			all = append(all, issuedCertificate{clientcert.Serial(serial), record})
		}
	}
	slices.SortFunc(all, func(a, b issuedCertificate) int {
		return cmp.Or(a.Issued.Compare(b.Issued), cmp.Compare(a.serial, b.serial))
	})
	return all
}

// newestCertificates maps each identity to its newest unrevoked certificate. Its clients may still use an older one;
// see Use.
type newestCertificates map[clientIdentity]issuedCertificate

// findNewest prefers certificates from the given CA, because a signer that is behind may still issue from the old one.
func findNewest(records map[string]issuedRecord, issuer string) newestCertificates {
	newest := newestCertificates{}
	for _, c := range unrevoked(records) {
		for _, identity := range []clientIdentity{c.identity(), {user: c.User}} {
			if was, found := newest[identity]; !found || c.Issuer == issuer || was.Issuer != issuer {
				newest[identity] = c
			}
		}
	}
	return newest
}

func (n newestCertificates) ofUser(user string) issuedCertificate {
	return n[clientIdentity{user: user}]
}

// replaces reports whether there is a newer certificate for the same key.
func (n newestCertificates) replaces(c issuedCertificate) bool {
	return n[c.identity()].serial != c.serial
}

// Expiry describes when the newest certificate for a key expires.
type Expiry struct {
	User   string
	Serial clientcert.Serial
	clientcert.Period
	HasNewerKey bool // the user has a newer certificate for another key
	FromOldCA   bool
}

// Expiries returns the client certificates that members accept and that have not been replaced,
// earliest expiry first.
func (a *CA) Expiries() ([]Expiry, error) {
	records, err := a.unexpired()
	cas := a.current().clients
	newest := findNewest(records, cas.active().id())
	var all []Expiry
	for _, c := range unrevoked(records) {
		if cas.has(c.Issuer) && !newest.replaces(c) {
			all = append(all, Expiry{
				User: c.User, Serial: c.serial, Period: c.period(),
				HasNewerKey: newest.ofUser(c.User).serial != c.serial, FromOldCA: c.Issuer != cas.active().id(),
			})
		}
	}
	slices.SortStableFunc(all, func(a, b Expiry) int { return cmp.Or(a.NotAfter.Compare(b.NotAfter), cmp.Compare(a.User, b.User)) })
	return all, err
}
