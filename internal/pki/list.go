package pki

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
)

// List returns the certificates of all members and the CAs that this host trusts. If a is not nil,
// the list also includes the client certificates and the signatures of parent CAs.
func (f *Fleet) List(ctx context.Context, a *CA) ([]adminclient.Entry, error) {
	all, err := f.Members(ctx)
	if err != nil {
		return nil, err
	}
	var list []adminclient.Entry
	for _, m := range all {
		c, err := f.read(ctx, m)
		if a != nil {
			k := a.current()
			if k.step == Migrating && (errors.Is(err, errors.ErrUnsupported) || err == nil && !k.trustedBy(c)) {
				err = errNotMigrated
			}
		}
		switch {
		case errors.Is(err, errors.ErrUnsupported):
			list = append(list, adminclient.Entry{
				Of:   m.Name,
				For:  members,
				Note: "not reported by the member and not renewed automatically; export new files before it expires",
			})
		case err != nil:
			list = append(list, adminclient.Entry{Of: cmp.Or(m.Name, m.ID.String()), For: members, Note: err.Error()})
		default:
			list = append(list, entry(m.Name, members, c.Peer), entry(m.Name, clients, c.Client))
		}
	}
	own, err := f.Host.Read()
	if err != nil {
		return nil, err
	}
	for _, kind := range []struct {
		name string
		text []byte
	}{{members, own.Members}, {clients, own.Clients}} {
		trusted, err := parseCertificates(kind.text)
		if err != nil {
			return nil, err
		}
		for _, cert := range trusted {
			e := adminclient.Entry{Of: cert.Subject.CommonName, For: "signing for " + kind.name, NotAfter: cert.NotAfter}
			if a != nil && a.current().isOutgoing(cert) {
				e.Note = "old CA; see kvctl cluster rotate --status"
			}
			list = append(list, e)
		}
	}
	if a == nil {
		return append(list, omission("only a signer lists client certificates; see kvctl cluster authority")), nil
	}
	clientEntries, err := a.clientEntries()
	u := f.usage(ctx, all, a.current())
	for _, port := range u.ports {
		for _, problem := range port.Problems() {
			list = append(list, adminclient.Entry{Of: port.Member, For: clients, Note: "the client port " + problem})
		}
	}
	u.Uses = append(u.Uses, u.unrelated...)
	clientEntries = withUsage(clientEntries, u, a.now())
	return slices.Concat(list, a.current().parentEntries(a.now()), clientEntries), err
}

// isOutgoing reports whether the rotation in progress will drop a CA.
func (k *keys) isOutgoing(cert *x509.Certificate) bool {
	return k.step != Idle && !sameKey(cert, k.members.newest(k.step).cert) && !sameKey(cert, k.clients.newest(k.step).cert)
}

// clientPurpose is the purpose of a client certificate in a listing.
const clientPurpose = "client authentication"

// omission returns an entry that says why the list is incomplete.
func omission(reason string) adminclient.Entry {
	return adminclient.Entry{Of: "unknown users", For: clientPurpose, Note: reason}
}

// withUsage notes in each entry when and where the certificate was used. It adds the expired certificates
// that clients still present, and says what the members have not reported.
func withUsage(entries []adminclient.Entry, all usage, now time.Time) []adminclient.Entry {
	current := map[string][]string{}
	for _, u := range distinct(all.Uses) {
		if !IsCurrent(u, now) {
			continue
		}
		if now.After(u.NotAfter) && current[u.Serial] == nil {
			entries = append(entries, adminclient.Entry{Of: "user " + u.User, For: clientPurpose, NotAfter: u.NotAfter, Serial: u.Serial})
		}
		current[u.Serial] = append(current[u.Serial], u.Address)
	}
	past := map[string][]string{}
	uses := latest(all.Uses)
	slices.SortStableFunc(uses, func(a, b adminclient.Use) int { return cmp.Compare(a.Idle, b.Idle) })
	for _, u := range uses {
		if !slices.Contains(current[u.Serial], u.Address) {
			past[u.Serial] = append(past[u.Serial], fmt.Sprintf("%v ago from %s", u.Idle.Round(time.Second), u.Address))
		}
	}
	for i, e := range entries {
		note := firstFew("in use from ", current[e.Serial]) + firstFew("last used ", past[e.Serial]) + e.Note
		entries[i].Note = strings.TrimSuffix(note, "; ")
	}
	for _, reason := range all.unknown {
		entries = append(entries, omission(reason))
	}
	if all.Omitted > 0 {
		entries = append(entries, omission(fmt.Sprintf("%d more uses are not shown", all.Omitted)))
	}
	return entries
}

// firstFew returns a part of a note, or "" if there are no items.
func firstFew(prefix string, items []string) string {
	const maxItems = 5
	switch {
	case len(items) == 0:
		return ""
	case len(items) > maxItems:
		return fmt.Sprintf("%s%s, and %d more; ", prefix, strings.Join(items[:maxItems], ", "), len(items)-maxItems)
	}
	return prefix + strings.Join(items, ", ") + "; "
}

func entry(of, purpose string, text []byte) adminclient.Entry {
	cert, err := parseCertificate(text)
	if err != nil {
		return adminclient.Entry{Of: of, For: purpose, Note: err.Error()}
	}
	return adminclient.Entry{Of: of, For: purpose, NotAfter: cert.NotAfter}
}

// clientEntries lists the client certificates that have not expired: first the current ones, then the replaced ones,
// and last those that members reject.
func (a *CA) clientEntries() ([]adminclient.Entry, error) {
	records, err := a.issuedRecords()
	records = maps.Clone(records)
	maps.DeleteFunc(records, func(_ string, record issuedRecord) bool { return a.now().After(record.NotAfter) })
	cas := a.current().clients
	active := cas.active().id()
	newest := findNewest(records, active)
	var current, replaced, rejected []adminclient.Entry
	for serial, record := range records {
		c := issuedCertificate{clientcert.Serial(serial), record}
		e := adminclient.Entry{
			Of: "user " + cmp.Or(c.User, "(unknown)"), For: clientPurpose, NotAfter: c.NotAfter, Serial: serial,
			Note: newest.describe(c, active),
		}
		switch {
		case c.Revoked || !cas.has(c.Issuer):
			rejected = append(rejected, e)
		case newest.replaces(c):
			replaced = append(replaced, e)
		default:
			current = append(current, e)
		}
	}
	for _, group := range [][]adminclient.Entry{current, replaced, rejected} {
		slices.SortFunc(group, func(a, b adminclient.Entry) int {
			return cmp.Or(cmp.Compare(a.Of, b.Of), a.NotAfter.Compare(b.NotAfter))
		})
	}
	return slices.Concat(current, replaced, rejected), err
}

// describe returns the note for a certificate in a listing.
func (n newestCertificates) describe(c issuedCertificate, activeCA string) string {
	switch {
	case c.Revoked:
		return "revoked"
	case n.ofUser(c.User).Issuer != activeCA:
		return "issued by the old CA; issue a new one"
	case n[c.identity()].Issuer != activeCA:
		return "issued by the old CA; the user's new certificate has another key"
	case c.Issuer != activeCA:
		return "issued by the old CA, and replaced"
	case n.replaces(c):
		return "replaced"
	case c.serial.IsRenewable():
		return "renewable"
	}
	return ""
}
