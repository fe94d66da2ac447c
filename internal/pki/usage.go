package pki

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/state/member"
	"kvd/internal/transport/listen"
)

const (
	// usageEndpoint is the peer endpoint at which a member reports its clients' certificates.
	usageEndpoint = "clients"
	usageTimeout  = 5 * time.Second
	// maxReportedUses limits a member's report.
	maxReportedUses = 1000
	// reconnectTime is how long a certificate is still in use after its last connection. For an expired
	// certificate, that is listen.RetryTime.
	reconnectTime = time.Minute
	// jobInterval is how long a handshake counts in warnings, so that they cover periodic jobs.
	jobInterval = time.Hour
)

// IsCurrent reports whether the client of a use is connected or about to reconnect.
func IsCurrent(u adminclient.Use, now time.Time) bool {
	return u.Idle <= reconnectTime || u.Idle <= listen.RetryTime && !now.Before(u.NotAfter)
}

// usage is what one member or all members know about the client certificates in use.
type usage struct {
	Uses []adminclient.Use `json:"uses"`
	// Observed is the period before now that Uses covers. It is short after a restart.
	Observed time.Duration `json:"observed"`
	Omitted  int           `json:"omitted,omitempty"` // the number of uses beyond maxReportedUses
	// Port is nil if no client port of the member uses TLS, and in the sum of several reports.
	Port *portReport `json:"port,omitempty"`

	// Only the sum of several reports has these fields.
	unknown   []string                 // one message for each member that has not reported
	ports     []adminclient.ClientPort // the ports that deviate from the CA's state
	unrelated []adminclient.Use        // at ports that trust none of the built-in CAs, so that no rotation affects them
}

// uses returns the certificates that this member's clients have presented. It omits members'
// certificates, which are renewed automatically. activeCA is the key identifier of the active CA.
func (h *Host) uses(activeCA []byte) (u usage) {
	all, observed := h.Uses()
	u.Observed = observed
	for _, use := range all {
		cert := use.Cert
		if strings.HasPrefix(cert.Subject.CommonName, memberPrefix) {
			continue
		}
		u.Uses = append(u.Uses, adminclient.Use{
			User: fmt.Sprintf("%.128s", strings.ToValidUTF8(cert.Subject.CommonName, "?")), Address: use.Client, Idle: use.Idle,
			Serial: cert.SerialNumber.Text(16), NotBefore: cert.NotBefore, NotAfter: cert.NotAfter,
			OldCA:          !bytes.Equal(cert.AuthorityKeyId, activeCA),
			FirstHandshake: use.FirstHandshake, LastHandshake: use.LastHandshake,
		})
	}
	return u
}

// report returns the uses for a signer. If there are too many, it keeps those that decide whether a
// rotation can end: the most recent uses of valid certificates from an old CA.
func (h *Host) report(activeCA []byte) usage {
	u := h.uses(activeCA)
	u.Port = h.reportPort()
	now := h.clock()
	rank := func(use adminclient.Use) int {
		if use.OldCA && now.Before(use.NotAfter) {
			return 0
		}
		return 1
	}
	slices.SortFunc(u.Uses, func(a, b adminclient.Use) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(a.Idle, b.Idle))
	})
	if len(u.Uses) > maxReportedUses {
		if omitted := u.Uses[maxReportedUses]; rank(omitted) == 0 {
			u.Observed = min(u.Observed, omitted.Idle)
		}
		u.Omitted = len(u.Uses) - maxReportedUses
		u.Uses = u.Uses[:maxReportedUses]
	}
	return u
}

// InUse returns the client certificates that are in use on this member or were presented within
// jobInterval, earliest expiry first.
func (h *Host) InUse() []adminclient.Use {
	now := h.clock()
	uses := slices.DeleteFunc(distinct(h.uses(nil).Uses), func(u adminclient.Use) bool {
		expiredSince := now.After(u.NotAfter) && now.Add(-u.LastHandshake).Before(u.NotAfter)
		return !IsCurrent(u, now) && (u.LastHandshake > jobInterval || expiredSince)
	})
	slices.SortStableFunc(uses, func(a, b adminclient.Use) int { return a.NotAfter.Compare(b.NotAfter) })
	return uses
}

// distinct is like latest, but omits the certificates that their clients have replaced. A client is a user at an address.
func distinct(all []adminclient.Use) []adminclient.Use {
	type client struct{ user, address string }
	newest := map[client]adminclient.Use{}
	for _, u := range all {
		c := client{u.User, u.Address}
		// Several members may report the newest certificate. The largest age is its first use in the cluster.
		if cmp.Or(u.NotBefore.Compare(newest[c].NotBefore), cmp.Compare(u.FirstHandshake, newest[c].FirstHandshake)) > 0 {
			newest[c] = u
		}
	}
	return latest(slices.DeleteFunc(slices.Clone(all), func(u adminclient.Use) bool {
		return isReplacedBy(u, newest[client{u.User, u.Address}])
	}))
}

// isReplacedBy reports whether a client has switched from the certificate of old to a newer one. If it has presented
// the old one again since, several clients share the address, and one of them still needs that certificate.
func isReplacedBy(old, next adminclient.Use) bool {
	isDisconnected := old.Idle > 0
	isOlder := old.NotBefore.Before(next.NotBefore)
	endedBeforeNextBegan := old.LastHandshake > next.FirstHandshake // These are ages, so the larger one is earlier.
	return isDisconnected && isOlder && endedBeforeNextBegan
}

// latest returns the latest use of each certificate from each address, sorted by user and address.
func latest(all []adminclient.Use) []adminclient.Use {
	all = slices.Clone(all)
	slices.SortFunc(all, func(a, b adminclient.Use) int {
		return cmp.Or(
			cmp.Compare(a.User, b.User),
			cmp.Compare(a.Address, b.Address),
			cmp.Compare(a.Serial, b.Serial),
			cmp.Compare(a.Idle, b.Idle),
		)
	})
	return slices.CompactFunc(all, func(a, b adminclient.Use) bool { return a.Serial == b.Serial && a.Address == b.Address })
}

// usage asks all members concurrently which certificates their clients use.
func (f *Fleet) usage(ctx context.Context, all []member.Member, k *keys) usage {
	activeCA := k.clients.active().cert.SubjectKeyId
	reports, errs := askEach(ctx, all, usageTimeout, func(ctx context.Context, m member.Member) (usage, error) {
		if m.ID == f.Self {
			return f.Host.report(activeCA), nil
		}
		return CallPeer[usage](ctx, f.Remote, m, usageEndpoint, activeCA)
	})
	total := usage{Observed: maxClientGrace}
	for i, m := range all {
		name := cmp.Or(m.Name, m.ID.String())
		switch err := errs[i]; {
		case errors.Is(err, errors.ErrUnsupported):
			total.unknown = append(total.unknown,
				fmt.Sprintf("member %s runs etcd, which does not report its clients", name))
		case err != nil:
			total.unknown = append(total.unknown, fmt.Sprintf("member %s did not report its clients: %v", name, err))
		default:
			port := reports[i].Port
			if deviation, found := port.compare(k, f.Host.clock()); found {
				deviation.Member = name
				total.ports = append(total.ports, deviation)
			}
			if port.ignores(k) {
				total.unrelated = append(total.unrelated, reports[i].Uses...)
			} else {
				total.Uses = append(total.Uses, reports[i].Uses...)
			}
			total.Omitted += reports[i].Omitted
			total.Observed = min(total.Observed, reports[i].Observed)
		}
	}
	return total
}
