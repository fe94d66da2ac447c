package authority

import (
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// RevokedFile has the certificates of programs that this member refuses, in TLSDirectory.
const RevokedFile = "revoked.json"

// Revoked is the certificates of programs that members refuse: the end of each by its serial number. One
// that has ended needs no entry, so the list stays short.
type Revoked map[string]time.Time

// Has reports whether a certificate is in the list.
func (r Revoked) Has(cert *x509.Certificate) bool {
	_, has := r[cert.SerialNumber.Text(16)]
	return has
}

// minSerialDigits is how many digits tell a serial number from a user's name.
const minSerialDigits = 8

// Revoke makes the members refuse a program's certificate, named by the begin of its serial number, or all
// that a user has. It returns how they are listed then.
func (a *Authority) Revoke(name string) ([]Entry, error) {
	made, err := a.issued()
	if err != nil {
		return nil, err
	}
	digits := strings.ToLower(strings.ReplaceAll(name, ":", "")) // as openssl prints it
	digits = strings.TrimLeft(digits, "0")
	var found []string
	for serial, i := range made {
		if a.now().Before(i.NotAfter) && (name != "" && i.User == name || len(digits) >= minSerialDigits && strings.HasPrefix(serial, digits)) {
			found = append(found, serial)
		}
	}
	if len(found) == 0 {
		return nil, fmt.Errorf("the cluster has made no certificate for a user %s, nor one with that serial number, which has not ended: kvctl cluster certificates lists them", name)
	}
	revoked := map[string]issued{}
	for _, serial := range found {
		revoked[serial] = issued{NotAfter: made[serial].NotAfter, Revoked: true}
	}
	if err := a.merge(revoked); err != nil {
		return nil, err
	}
	all, err := a.clientEntries()
	return slices.DeleteFunc(all, func(e Entry) bool { return !slices.Contains(found, e.Serial) }), err
}

// revoked returns the revoked certificates that have not ended.
func (a *Authority) revoked() (Revoked, error) {
	made, err := a.issued()
	list := Revoked{}
	for serial, i := range made {
		if i.Revoked && a.now().Before(i.NotAfter) {
			list[serial] = i.NotAfter.UTC()
		}
	}
	return list, err
}

// missingRevocations returns why a member has to hear of revoked certificates; "": it knows them all.
func (a *Authority) missingRevocations(c *Certificates) (why string, err error) {
	list, err := a.revoked()
	if err != nil || len(list) == 0 {
		return "", err
	}
	if c.Revoked == nil {
		return "", errors.New("its version of kvd does not refuse revoked certificates: upgrade it")
	}
	known, err := parseRevoked(c.Revoked)
	for serial := range list {
		if _, has := known[serial]; !has {
			return "a certificate was revoked", err
		}
	}
	return "", err
}

// learnRevoked notes what a member refuses: the holder that has told it may be lost.
func (a *Authority) learnRevoked(c *Certificates) error {
	if c.Revoked == nil {
		return nil
	}
	list, err := parseRevoked(c.Revoked)
	if err != nil {
		return err
	}
	heard := map[string]issued{}
	for serial, ends := range list {
		heard[serial] = issued{NotAfter: ends, Revoked: true}
	}
	return a.merge(heard)
}

// mergeRevoked returns a list with those of an earlier one that have not ended: a holder that was away
// takes no revocation back. An earlier list that cannot be read is replaced.
func mergeRevoked(fresh, earlier []byte, now time.Time) ([]byte, error) {
	list, err := parseRevoked(fresh)
	if err != nil {
		return nil, err
	}
	all, err := parseRevoked(earlier)
	if err != nil || all == nil {
		all = Revoked{}
	}
	maps.DeleteFunc(all, func(_ string, ends time.Time) bool { return !now.Before(ends) })
	maps.Copy(all, list)
	return json.Marshal(all)
}

func parseRevoked(text []byte) (list Revoked, err error) {
	if err := json.Unmarshal(text, &list); err != nil {
		return nil, fmt.Errorf("the revoked certificates: %w", err)
	}
	return list, nil
}

// Revoked returns the certificates of programs that this host refuses.
func (h *Host) Revoked() (Revoked, error) {
	c, err := h.Read()
	if err != nil {
		return nil, err
	}
	return parseRevoked(c.Revoked)
}
