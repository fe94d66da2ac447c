package pki

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"path/filepath"
	"slices"
	"time"
)

// issuedDirectory holds one record for each client certificate, named after its serial number.
const issuedDirectory = Directory + "/issued"

// issued is the record of a client certificate. The certificate itself is not stored.
type issued struct {
	User     string    `json:"user"` // empty if the certificate is known only from a member's revocation list
	Issued   time.Time `json:"made"`
	NotAfter time.Time `json:"ends"`
	Issuer   string    `json:"signer"` // serial number of the issuing CA
	Revoked  bool      `json:"revoked,omitempty"`
}

// id returns the identifier of the CA in issued-certificate records.
func (c *caCert) id() string { return c.cert.SerialNumber.Text(16) }

// recordIssued adds a record and removes the expired ones.
func (a *CA) recordIssued(i issued, serial *big.Int, now time.Time) error {
	old, err := a.issued()
	for name, it := range old {
		if now.After(it.NotAfter) {
			err = errors.Join(err, a.files.Remove(filepath.Join(issuedDirectory, name)))
		}
	}
	return errors.Join(err, a.merge(map[string]issued{serial.Text(16): i}))
}

// merge adds records to the local ones. A record only ever gains information (its user, or its
// revocation), so signers converge regardless of the order of merges.
func (a *CA) merge(incoming map[string]issued) error {
	if len(incoming) == 0 {
		return nil
	}
	a.issuedMu.Lock()
	defer a.issuedMu.Unlock()
	known, err := a.issued()
	if err != nil {
		return err
	}
	for serial, i := range incoming {
		if n, ok := new(big.Int).SetString(serial, 16); !ok || n.Text(16) != serial {
			return fmt.Errorf("invalid serial number %q", serial)
		}
		was, has := known[serial]
		if has && (was.Revoked || !i.Revoked) && (was.User != "" || i.User == "") || !a.now().Before(i.NotAfter) {
			continue
		}
		revoked := was.Revoked || i.Revoked
		if was.User != "" {
			i = was
		}
		i.Revoked = revoked
		text, err := json.Marshal(i)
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
func (a *CA) unexpired() (map[string]issued, error) {
	records, err := a.issued()
	all := map[string]issued{}
	for serial, i := range records {
		if a.now().Before(i.NotAfter) {
			i.Issued, i.NotAfter = i.Issued.UTC(), i.NotAfter.UTC()
			all[serial] = i
		}
	}
	return all, err
}

// newestByUser returns each user's newest unrevoked certificate. Its clients may still use an older
// one; see Use.
func newestByUser(all map[string]issued) map[string]issued {
	newest := map[string]issued{}
	for _, i := range all {
		if !i.Revoked && !i.Issued.Before(newest[i.User].Issued) {
			newest[i.User] = i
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
	for user, i := range newestByUser(records) {
		all = append(all, Expiry{User: user, At: i.NotAfter, Validity: i.NotAfter.Sub(i.Issued)})
	}
	slices.SortFunc(all, func(a, b Expiry) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.User, b.User)) })
	return all, err
}

// issued returns all records, keyed by serial number.
func (a *CA) issued() (map[string]issued, error) {
	entries, err := fs.ReadDir(a.files.Root.FS(), issuedDirectory)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	all := map[string]issued{}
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
		var i issued
		if err := json.Unmarshal(text, &i); err != nil {
			return nil, fmt.Errorf("cannot read the user and revocation status of the certificate with serial number %s; restore %s from a copy, or remove it: %w",
				e.Name(), filepath.Join(issuedDirectory, e.Name()), err)
		}
		all[e.Name()] = i
	}
	return all, nil
}
