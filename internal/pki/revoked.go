package pki

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/parallel"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
	"kvd/internal/state/member"
)

// RevokedFile is the name of a member's revocation list in TLSDirectory.
const RevokedFile = "revoked.json"

// Revoked is a revocation list. It maps the serial numbers of revoked client certificates to their
// expiry times. Expired entries are dropped, which keeps the list short.
type Revoked map[string]time.Time

// Has reports whether a certificate or its key is revoked.
func (r Revoked) Has(cert *x509.Certificate) bool {
	_, has := r[cert.SerialNumber.Text(16)]
	return has || len(r) > 0 && r.hasKey(clientcert.IdentifyKey(cert.RawSubjectPublicKeyInfo))
}

// hasKey reports whether a key is revoked. Revoking a renewable certificate revokes its key, because the holder may
// already have a successor.
func (r Revoked) hasKey(key clientcert.KeyID) bool {
	return r.contains(func(s clientcert.Serial) bool { return s.IsRenewable() && s.Key() == key })
}

// hasCertificateFor reports whether any certificate for a key is revoked.
func (r Revoked) hasCertificateFor(key clientcert.KeyID) bool {
	return r.contains(func(s clientcert.Serial) bool { return s.Key() == key })
}

func (r Revoked) contains(matches func(clientcert.Serial) bool) bool {
	for serial := range r {
		if matches(clientcert.Serial(serial)) {
			return true
		}
	}
	return false
}

// minSerialDigits is the shortest serial number prefix that Revoke accepts, so that it does not
// mistake a user name for a serial number.
const minSerialDigits = 8

// Revoke revokes all client certificates of the named user, or the certificate whose serial number
// starts with name. It returns the revoked certificates, which include all that share a key with a renewable one.
func (a *CA) Revoke(name string) ([]adminclient.Entry, error) {
	records, err := a.unexpired()
	if err != nil {
		return nil, err
	}
	digits := strings.ToLower(strings.ReplaceAll(name, ":", "")) // Accept the format that openssl prints.
	digits = strings.TrimLeft(digits, "0")
	revoked := map[string]issuedRecord{}
	for serial, record := range records {
		if name != "" && record.User == name || len(digits) >= minSerialDigits && strings.HasPrefix(serial, digits) {
			revoked[serial] = issuedRecord{NotAfter: record.NotAfter, Revoked: true}
		}
	}
	if len(revoked) == 0 {
		return nil, fmt.Errorf("no unexpired certificate has the user or serial number %s; "+
			"list the certificates with kvctl cluster certificates", name)
	}
	if err := a.mergeIssued(revoked); err != nil {
		return nil, err
	}
	all, err := a.clientEntries()
	named := revokedIn(revoked)
	isUnaffected := func(e adminclient.Entry) bool {
		return !revoked[e.Serial].Revoked && !named.hasKey(clientcert.Serial(e.Serial).Key())
	}
	return slices.DeleteFunc(all, isUnaffected), err
}

// revoked returns the current revocation list.
func (a *CA) revoked() (Revoked, error) {
	records, err := a.unexpired()
	return revokedIn(records), err
}

func revokedIn(records map[string]issuedRecord) Revoked {
	list := Revoked{}
	for serial, record := range records {
		if record.Revoked {
			list[serial] = record.NotAfter
		}
	}
	return list
}

// revocationPollInterval is how often AwaitRevocations asks a member.
const revocationPollInterval = 50 * time.Millisecond

// AwaitRevocations waits until the given members have loaded a's revocation list. It returns those that have not
// confirmed it by the time that ctx is done.
func (f *Fleet) AwaitRevocations(ctx context.Context, a *CA, all []member.Member) (pending []member.Member, err error) {
	list, err := a.revoked()
	if err != nil {
		return nil, err
	}
	return f.awaitRevoked(ctx, list, all), nil
}

func (f *Fleet) awaitRevoked(ctx context.Context, list Revoked, all []member.Member) (pending []member.Member) {
	return parallel.Filter(all, func(m member.Member) (isPending bool) {
		for range clock.NowAndEvery(ctx, revocationPollInterval) {
			loaded, err := f.read(ctx, m)
			if err != nil {
				return true
			}
			if missing, err := list.missingIn(loaded); missing == "" {
				return err != nil
			}
		}
		return true
	})
}

// missingRevocations returns a reason for renewal if a member's revocation list lacks a revoked
// certificate.
func (a *CA) missingRevocations(c *Certificates) (why string, err error) {
	list, err := a.revoked()
	if err != nil {
		return "", err
	}
	return list.missingIn(c)
}

func (r Revoked) missingIn(c *Certificates) (why string, err error) {
	if len(r) == 0 {
		return "", nil
	}
	known, err := parseRevoked(c.Revoked)
	for serial := range r {
		if _, has := known[serial]; !has {
			return "a certificate was revoked", err
		}
	}
	return "", err
}

// learnRevoked merges a member's revocation list into the local records, because the signer that
// sent the list may have been lost since.
func (a *CA) learnRevoked(c *Certificates) error {
	list, err := parseRevoked(c.Revoked)
	if err != nil {
		return err
	}
	return a.revokeAll(list)
}

func (a *CA) revokeAll(list Revoked) error {
	incoming := map[string]issuedRecord{}
	for serial, notAfter := range list {
		incoming[serial] = issuedRecord{NotAfter: notAfter, Revoked: true}
	}
	return a.mergeIssued(incoming)
}

// mergeRevoked adds the unexpired entries of an earlier list to a new one, so that a signer with
// stale records cannot undo a revocation. An unreadable earlier list is ignored.
func mergeRevoked(fresh, earlier []byte, now time.Time) ([]byte, error) {
	list, err := parseRevoked(fresh)
	if err != nil {
		return nil, err
	}
	all, err := parseRevoked(earlier)
	if err != nil || all == nil {
		all = Revoked{}
	}
	maps.DeleteFunc(all, func(_ string, notAfter time.Time) bool { return !now.Before(notAfter) })
	maps.Copy(all, list)
	return json.Marshal(all)
}

func parseRevoked(text []byte) (list Revoked, err error) {
	if err := json.Unmarshal(text, &list); err != nil {
		return nil, fmt.Errorf("parse the revocation list: %w", err)
	}
	return list, nil
}

// Revoked returns this host's revocation list.
func (h *Host) Revoked() (Revoked, error) {
	c, err := h.Read()
	if err != nil {
		return nil, err
	}
	return parseRevoked(c.Revoked)
}
