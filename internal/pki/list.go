package pki

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// Entry describes one certificate in a listing.
type Entry struct {
	Of       string    `json:"of"`             // the subject: a member, a user or a CA
	For      string    `json:"for"`            // the certificate's purpose
	NotAfter time.Time `json:"ends,omitzero"`  // zero if unknown; Note gives the reason
	Note     string    `json:"note,omitempty"` // a remark or a recommended action
	// Serial identifies a client certificate for revocation.
	Serial string `json:"serial,omitempty"`
}

// List returns the certificates of all members and the CAs that this host trusts. If a is not nil,
// the list also includes the client certificates and the signatures of parent CAs.
func (f *Fleet) List(ctx context.Context, a *CA) ([]Entry, error) {
	all, err := f.Members(ctx)
	if err != nil {
		return nil, err
	}
	var list []Entry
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
			list = append(list, Entry{
				Of:   m.Name,
				For:  members,
				Note: "not reported by the member and not renewed automatically; export new files before it expires",
			})
		case err != nil:
			list = append(list, Entry{Of: cmp.Or(m.Name, m.ID.String()), For: members, Note: err.Error()})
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
			list = append(list, Entry{Of: cert.Subject.CommonName, For: "signing for " + kind.name, NotAfter: cert.NotAfter})
		}
	}
	if a == nil {
		return list, nil
	}
	clientEntries, err := a.clientEntries()
	u := f.usage(ctx, all, a.current())
	noteUses(clientEntries, recent(u.Uses, a.now()))
	for _, reason := range u.unknown {
		clientEntries = append(clientEntries, Entry{Of: "unknown users", For: clientPurpose, Note: reason})
	}
	return slices.Concat(list, a.current().parentEntries(a.now()), clientEntries), err
}

// clientPurpose is the purpose of a client certificate in a listing.
const clientPurpose = "client authentication"

// noteUses adds to each entry's note the first few addresses from which the certificate is in use.
func noteUses(entries []Entry, uses []Use) {
	const maxAddresses = 5
	addresses := map[string][]string{}
	for _, u := range uses {
		addresses[u.Serial] = append(addresses[u.Serial], u.Address)
	}
	for i, e := range entries {
		from := addresses[e.Serial]
		if len(from) > maxAddresses {
			from = append(from[:maxAddresses], fmt.Sprintf("and %d more", len(from)-maxAddresses))
		}
		if len(from) > 0 {
			entries[i].Note = strings.TrimSuffix("in use from "+strings.Join(from, ", ")+"; "+e.Note, "; ")
		}
	}
}

func entry(of, purpose string, text []byte) Entry {
	cert, err := parseCertificate(text)
	if err != nil {
		return Entry{Of: of, For: purpose, Note: err.Error()}
	}
	return Entry{Of: of, For: purpose, NotAfter: cert.NotAfter}
}

// clientEntries lists the client certificates that have not expired.
func (a *CA) clientEntries() ([]Entry, error) {
	records, err := a.readIssued()
	active := a.current().clients.active().id()
	newest := newestByUser(records)
	var list []Entry
	for serial, record := range records {
		if a.now().After(record.NotAfter) {
			continue
		}
		e := Entry{
			Of:       "user " + cmp.Or(record.User, "(unknown)"),
			For:      clientPurpose,
			NotAfter: record.NotAfter,
			Serial:   serial,
		}
		switch {
		case record.Revoked:
			e.Note = "revoked"
		case record.Issuer != active && newest[record.User].Issuer != active:
			e.Note = "issued by the old CA; issue a new one"
		case record.Issuer != active:
			e.Note = "issued by the old CA, and replaced"
		}
		list = append(list, e)
	}
	slices.SortFunc(list, func(a, b Entry) int { return cmp.Or(cmp.Compare(a.Of, b.Of), a.NotAfter.Compare(b.NotAfter)) })
	return list, err
}
