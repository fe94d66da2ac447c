package pki

import (
	"cmp"
	"crypto"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"path/filepath"
	"slices"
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

// issuedDirectory holds one record for each client certificate, named after its serial number.
const issuedDirectory = Directory + "/issued"

// issuedRecord is the record of a client certificate. The certificate itself is not stored.
type issuedRecord struct {
	User     string    `json:"user"` // empty if the certificate is known only from a member's revocation list
	Issued   time.Time `json:"made"`
	NotAfter time.Time `json:"ends"`
	Issuer   string    `json:"signer"` // serial number of the issuing CA
	Revoked  bool      `json:"revoked,omitempty"`
}

// id returns the identifier of the CA in issued-certificate records.
func (c *caCert) id() string { return c.cert.SerialNumber.Text(16) }

// recordIssued adds a record and removes the expired ones.
func (a *CA) recordIssued(record issuedRecord, serial *big.Int, now time.Time) error {
	old, err := a.readIssued()
	for name, earlier := range old {
		if now.After(earlier.NotAfter) {
			err = errors.Join(err, a.files.Remove(filepath.Join(issuedDirectory, name)))
		}
	}
	return errors.Join(err, a.mergeIssued(map[string]issuedRecord{serial.Text(16): record}))
}

// mergeIssued adds records to the local ones. A record only ever gains information (its user, or its
// revocation), so signers converge regardless of the order of merges.
func (a *CA) mergeIssued(incoming map[string]issuedRecord) error {
	if len(incoming) == 0 {
		return nil
	}
	a.issuedMu.Lock()
	defer a.issuedMu.Unlock()
	known, err := a.readIssued()
	if err != nil {
		return err
	}
	for serial, record := range incoming {
		if n, ok := new(big.Int).SetString(serial, 16); !ok || n.Text(16) != serial {
			return fmt.Errorf("invalid serial number %q", serial)
		}
		was, isKnown := known[serial]
		addsRevocation := record.Revoked && !was.Revoked
		addsUser := record.User != "" && was.User == ""
		addsInformation := !isKnown || addsRevocation || addsUser
		if !addsInformation || !a.now().Before(record.NotAfter) {
			continue
		}
		revoked := was.Revoked || record.Revoked
		if was.User != "" {
			record = was
		}
		record.Revoked = revoked
		text, err := json.Marshal(record)
		if err != nil {
			return err
		}
		if err := a.files.Write(filepath.Join(issuedDirectory, serial), text); err != nil {
			return err
		}
		a.Wake()
	}
	return nil
}

// unexpired returns the records that have not expired. The times are in UTC, so that the records
// hash to the same value on every host.
func (a *CA) unexpired() (map[string]issuedRecord, error) {
	records, err := a.readIssued()
	all := map[string]issuedRecord{}
	for serial, record := range records {
		if a.now().Before(record.NotAfter) {
			record.Issued = record.Issued.UTC()
			record.NotAfter = record.NotAfter.UTC()
			all[serial] = record
		}
	}
	return all, err
}

// newestByUser returns each user's newest unrevoked certificate. Its clients may still use an older
// one; see Use.
func newestByUser(all map[string]issuedRecord) map[string]issuedRecord {
	newest := map[string]issuedRecord{}
	for _, record := range all {
		if !record.Revoked && !record.Issued.Before(newest[record.User].Issued) {
			newest[record.User] = record
		}
	}
	return newest
}

// Expiry describes when a user's newest certificate expires.
type Expiry struct {
	User     string
	At       time.Time
	Validity time.Duration
}

// Expiries returns the client certificates that have not been replaced, revoked or expired,
// earliest expiry first.
func (a *CA) Expiries() ([]Expiry, error) {
	records, err := a.unexpired()
	var all []Expiry
	for user, record := range newestByUser(records) {
		all = append(all, Expiry{User: user, At: record.NotAfter, Validity: record.NotAfter.Sub(record.Issued)})
	}
	slices.SortFunc(all, func(a, b Expiry) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.User, b.User)) })
	return all, err
}

// readIssued returns all records, keyed by serial number.
func (a *CA) readIssued() (map[string]issuedRecord, error) {
	entries, err := fs.ReadDir(a.files.Root.FS(), issuedDirectory)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	all := map[string]issuedRecord{}
	for _, e := range entries {
		if filepath.Ext(e.Name()) != "" {
			continue // a temporary file
		}
		text, err := a.files.Read(filepath.Join(issuedDirectory, e.Name()))
		if errors.Is(err, fs.ErrNotExist) {
			continue // The file was removed concurrently.
		}
		if err != nil {
			return nil, err
		}
		var record issuedRecord
		if err := json.Unmarshal(text, &record); err != nil {
			return nil, fmt.Errorf("cannot read the user and revocation status of the certificate with serial number "+
				"%s; restore %s from a copy, or remove it: %w",
				e.Name(), filepath.Join(issuedDirectory, e.Name()), err)
		}
		all[e.Name()] = record
	}
	return all, nil
}
