package authority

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

// issuedDirectory has a file for each certificate of a program.
const issuedDirectory = Directory + "/issued"

// issued is what the authority knows of a certificate that it has made for a program: it never
// sees that again.
type issued struct {
	User     string    `json:"user"` // "": a member has told that it is revoked, and no more is known
	Issued   time.Time `json:"made"`
	NotAfter time.Time `json:"ends"`
	Signer   string    `json:"signer"` // serial number of the authority's certificate
	// Revoked says that members refuse it.
	Revoked bool `json:"revoked,omitempty"`
}

// id names a signer in what was issued.
func (s *ca) id() string { return s.cert.SerialNumber.Text(16) }

// recordIssued writes down who has a certificate, and forgets those that have ended.
func (a *Authority) recordIssued(i issued, serial *big.Int, now time.Time) error {
	old, err := a.issued()
	for name, it := range old {
		if now.After(it.NotAfter) {
			err = errors.Join(err, a.files.Remove(filepath.Join(issuedDirectory, name)))
		}
	}
	return errors.Join(err, a.merge(map[string]issued{serial.Text(16): i}))
}

// merge adds to what is known of the certificates of programs. Nothing is taken back, so hosts come to
// know the same in whatever order they hear it.
func (a *Authority) merge(heard map[string]issued) error {
	if len(heard) == 0 {
		return nil
	}
	a.issuedMu.Lock()
	defer a.issuedMu.Unlock()
	known, err := a.issued()
	if err != nil {
		return err
	}
	for serial, i := range heard {
		if n, ok := new(big.Int).SetString(serial, 16); !ok || n.Text(16) != serial {
			return fmt.Errorf("%q is no serial number", serial)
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

// unexpired returns the certificates of programs that have not ended, alike on all hosts that know them.
func (a *Authority) unexpired() (map[string]issued, error) {
	made, err := a.issued()
	all := map[string]issued{}
	for serial, i := range made {
		if a.now().Before(i.NotAfter) {
			i.Issued, i.NotAfter = i.Issued.UTC(), i.NotAfter.UTC()
			all[serial] = i
		}
	}
	return all, err
}

// Expiry is when a user's newest certificate ends.
type Expiry struct {
	User     string
	At       time.Time
	Validity time.Duration
}

// Expiries returns when the certificates of programs end that are not replaced, revoked or over,
// the first to end first.
func (a *Authority) Expiries() ([]Expiry, error) {
	made, err := a.unexpired()
	latest := map[string]issued{}
	for _, i := range made {
		if !i.Revoked && !i.Issued.Before(latest[i.User].Issued) {
			latest[i.User] = i
		}
	}
	var all []Expiry
	for user, i := range latest {
		all = append(all, Expiry{User: user, At: i.NotAfter, Validity: i.NotAfter.Sub(i.Issued)})
	}
	slices.SortFunc(all, func(a, b Expiry) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.User, b.User)) })
	return all, err
}

// issued returns the certificates of programs by their serial numbers.
func (a *Authority) issued() (map[string]issued, error) {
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
			continue // being written
		}
		text, err := a.files.Read(filepath.Join(issuedDirectory, e.Name()))
		if errors.Is(err, fs.ErrNotExist) {
			continue // it has ended
		}
		if err != nil {
			return nil, err
		}
		var i issued
		if err := json.Unmarshal(text, &i); err != nil {
			return nil, fmt.Errorf("it is not known who has the certificate with the serial number %s, nor whether that is revoked: put %s back from a copy, or remove it: %w",
				e.Name(), filepath.Join(issuedDirectory, e.Name()), err)
		}
		all[e.Name()] = i
	}
	return all, nil
}
