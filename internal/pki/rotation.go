package pki

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
	"kvd/internal/state/member"
)

// Step is the state of a CA rotation. It is stored with the keys, so a rotation resumes after a
// crash.
//
// A rotation replaces both CAs without downtime. Its invariant is that every member accepts every
// other member at all times, even between the writes of two files. A new CA is therefore trusted
// everywhere before it issues a certificate, and the old CA is dropped only when no member presents
// a certificate from it.
//
// The diagram shows the two CA lists in each state. Members trust all CAs in a list, and the first
// one issues certificates.
//
//	Idle       members [old]       clients [old]
//	  | Rotate: creates the new CAs, cross-signed by the old ones
//	TrustNew   members [old, new]  clients [old, new]
//	  | activateNewCAs: all members trust the new CAs, and the parent CA, if any, has signed
//	SignNew    members [new, old]  clients [new, old]
//	  | dropOldCA(forMembers): all members present new certificates
//	SignNew    members [new]       clients [new, old]
//	  | dropOldCA(forClients): no client has needed the old CA during the grace period
//	Idle       members [new]       clients [new]
//
// Renewal distributes each state to all members and signers, and then calls advance to take the
// next transition. An unreachable member therefore blocks the rotation. ForceStep takes the same
// transitions without waiting, and gives up the invariant for the members and clients that are
// behind.
//
// A migration to the built-in CA is a rotation whose old CAs are external. It starts at Migrating
// instead of TrustNew, and an operator installs the new trust bundle by running a command on each
// host. The cluster does not know who uses an external CA, so the clients list stays [old, new]
// until ForceStep calls activateClientsCA.
type Step string

// The rotation steps. The values are stored in KeysFile.
const (
	Idle      Step = ""
	Migrating Step = "adopting"
	TrustNew  Step = "introducing"
	SignNew   Step = "replacing"
)

// Rotate starts a CA rotation, unless one is already in progress, and reports whether it did.
// Renewal then advances the rotation.
func (a *CA) Rotate() (started bool, err error) {
	if a.current().step != Idle { // Check first, because update waits for a running delivery.
		return false, nil
	}
	err = a.update(func(k *keys) error {
		if k.step != Idle {
			return nil
		}
		k.step = TrustNew
		k.generation++
		for name, all := range k.byPurpose() {
			next, err := newCACert(name, a.now(), *all)
			if err == nil {
				err = next.crossSignBy((*all)[0])
			}
			if err != nil {
				return err
			}
			*all = append(*all, next)
		}
		started = true
		return nil
	})
	return started && err == nil, err
}

// crossSignBy signs this CA's certificate with the previous CA.
func (c *caCert) crossSignBy(before caCert) (err error) {
	template := *c.cert
	template.SerialNumber = serial()
	template.MaxPathLen = 0
	template.MaxPathLenZero = true
	if template.NotAfter.After(before.cert.NotAfter) {
		template.NotAfter = before.cert.NotAfter
	}
	c.crossSigned, err = createCertificate(&template, before.cert, c.cert.PublicKey, before.key)
	return err
}

// delay says what a pass of Renewal could not complete. It is zero after a complete pass.
type delay struct {
	reason   string
	noQuorum bool // the members that are up to date after the pass are no quorum
}

// advance takes the next rotation step after a pass of Renewal. Its arguments are the keys that the
// pass distributed and a description of what the pass could not complete. The step is taken only if
// that description is empty and the keys have not changed. survey asks the members for their clients.
func (a *CA) advance(before *keys, waiting delay, survey func() usage, log *slog.Logger) error {
	if before.step == Idle {
		a.finish(waiting)
	}
	if before != a.current() {
		return nil
	}
	if before.step == Idle {
		return a.dropExpiringCrossSignature()
	}
	waiting.reason = cmp.Or(waiting.reason, before.awaitsParent())
	a.mu.Lock()
	a.waiting = waiting
	if waiting.reason == "" {
		a.confirmed = before
	}
	a.mu.Unlock()
	if waiting.reason != "" {
		return nil
	}
	if before.step == TrustNew || before.step == Migrating {
		log.Info("all members trust the new CA; it now issues certificates")
		return a.activateNewCAs()
	}
	records, err := a.unexpired()
	if err != nil {
		return err
	}
	var r adminclient.Rotation
	awaitClients(&r, before, before.clients.active().id(), records, survey(), a.now())
	clientsPending := len(r.Users)+len(r.Keys) > 0 || len(r.Clients) > 0 || len(r.Unknown) > 0
	inGracePeriod := !r.Until.IsZero()
	needed := clientsPending || inGracePeriod || before.clients[0].external
	if needed && len(before.members) == 1 && !before.plain {
		return nil
	}
	log.Info("all members have certificates from the new CA; the old CA is no longer trusted", "but-for-programs", needed)
	switch {
	case needed:
		return a.dropOldCA(forMembers)
	case len(unrevoked(records)) > 0:
		return a.dropOldCA(forClients)
	}
	return a.dropOldCA(entirely)
}

// finish records the result of a pass that has distributed the last step of a rotation.
func (a *CA) finish(waiting delay) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.finishing = a.finishing && waiting.noQuorum
	a.waiting = delay{}
	if a.finishing {
		a.waiting = waiting
	}
}

// activateNewCAs makes the new CAs the active ones.
func (a *CA) activateNewCAs() error {
	return a.update(func(k *keys) error {
		if k.step == SignNew || k.step == Idle {
			return nil
		}
		k.step = SignNew
		slices.Reverse(k.members)
		if !k.clients[0].external { // An external CA stays first, or clients that trust only that CA would reject all members.
			slices.Reverse(k.clients)
		}
		return nil
	})
}

// dropExtent says how much of the old CA is dropped. Each extent includes the previous ones.
type dropExtent int

const (
	forMembers dropExtent = iota // the peer port stops trusting it
	// forClients makes the client port stop trusting it, which completes the rotation. Members still
	// present the cross-signed certificate, for clients that reload their certificate but not their
	// trust bundle. That certificate grants no access to the cluster.
	forClients
	entirely // members no longer present the cross-signed certificate
)

// dropOldCA stops trusting the old CA.
func (a *CA) dropOldCA(extent dropExtent) error {
	return a.update(func(k *keys) error {
		if k.step != SignNew {
			return nil
		}
		k.members = k.members.fromActive()[:1]
		k.plain = false
		k.members[0].crossSigned = nil
		if extent >= forClients {
			k.clients = k.clients.fromActive()[:1]
			k.step = Idle
			a.finishing = true
		}
		if extent >= entirely {
			k.dropCrossSignature()
		}
		return nil
	})
}

// dropCrossSignature removes the cross-signed certificate of the clients CA. The change wins over
// the keys of a signer that has kept the certificate.
func (k *keys) dropCrossSignature() {
	k.clients[0].crossSigned = nil
	k.revision++
}

// dropExpiringCrossSignature removes the cross-signed certificate of a completed rotation before it
// causes an expiry warning, which no renewal could clear.
func (a *CA) dropExpiringCrossSignature() error {
	expiring := func(k *keys) bool {
		if k.step != Idle || len(k.clients) == 0 || k.clients[0].crossSigned == nil {
			return false
		}
		return k.clients[0].crossSigned.NotAfter.Sub(a.now()) < 2*clientcert.MaxExpiryWarningPeriod
	}
	if !expiring(a.current()) {
		return nil
	}
	return a.update(func(k *keys) error {
		if expiring(k) {
			k.dropCrossSignature()
		}
		return nil
	})
}

// ForceStep takes the next rotation step without waiting. The last step cuts off members that were
// unreachable and clients that have old certificates.
//
// It does nothing unless a quorum has installed the previous step. The signer would otherwise end up
// with a CA that too few members trust, and without the key of the one that they do.
func (a *CA) ForceStep() error {
	a.mu.Lock()
	step, waiting := a.keys.step, a.waiting
	awaitsPass := waiting.reason == "" && a.confirmed != a.keys && len(a.keys.members) > 1
	a.mu.Unlock()
	if step != Migrating && (waiting.noQuorum || awaitsPass) {
		return nil
	}
	switch step {
	case Migrating:
		return errors.New("some members have no certificates from the built-in CA yet and would be cut off; " +
			"run \"kvd cluster join\" on their hosts, or remove them; " +
			"if the last host has just joined, try again in a minute")
	case TrustNew:
		return a.activateNewCAs()
	case SignNew:
		if behind, err := a.activateClientsCA(); behind || err != nil {
			return err
		}
		return a.dropOldCA(entirely)
	default:
		return nil
	}
}

// activateClientsCA makes members present certificates from the built-in CA to clients, instead of
// those from an external CA. It reports whether the new certificates are still being distributed,
// in which case the external CA must not be dropped yet.
func (a *CA) activateClientsCA() (behind bool, err error) {
	a.mu.Lock()
	all := a.keys.clients
	underWay := a.waiting.reason == "" && a.confirmed != a.keys
	a.mu.Unlock()
	if !all[0].external {
		return underWay && all[len(all)-1].external, nil
	}
	return true, a.update(func(k *keys) error {
		own := k.clients.fromActive()
		k.clients = slices.Concat(own, k.clients[:len(k.clients)-len(own)])
		return nil
	})
}

// maxClientGrace is the longest time for which a rotation waits after the last sign that a client
// needs the old CA.
const maxClientGrace = time.Hour

// awaitClients sets the fields that say which clients depend on the old CA. successor is the ID of
// the new CA, or "" if that CA issues nothing yet.
//
// A client depends on the old CA until its key has a new certificate and it has stopped presenting the old
// one. A client may be disconnected at any one moment, so both must have been true for a whole grace
// period, which every member must have observed. If no valid certificate from the old CA is on record,
// only a client that a member has seen can delay the rotation.
func awaitClients(r *adminclient.Rotation, k *keys, successor string, records map[string]issuedRecord, u usage, now time.Time) {
	grace := min(k.validity/6, maxClientGrace)
	var until time.Time
	lastNeeded := func(at time.Time) {
		if end := at.Add(grace); end.After(until) && end.After(now) {
			until = end
		}
	}
	newest := findNewest(records, successor)
	for _, c := range unrevoked(records) {
		if c.Issuer == successor {
			continue
		}
		renewed := newest.ofUser(c.User)
		switch {
		case renewed.Issuer != successor:
			r.Users = append(r.Users, c.User)
		case !newest.replaces(c) && k.clients.has(c.Issuer):
			r.Keys = append(r.Keys, fmt.Sprintf("user %s, serial %s", c.User, c.serial))
		}
		lastNeeded(renewed.Issued)
		lastNeeded(now.Add(-u.Observed))
		r.Unknown = u.unknown
	}
	slices.Sort(r.Users)
	r.Users = slices.Compact(r.Users)
	harmless := func(c adminclient.Use) bool {
		return !c.OldCA || c.Idle >= grace || now.After(c.NotAfter) || records[c.Serial].Revoked
	}
	for _, c := range u.Uses {
		if !harmless(c) {
			lastNeeded(now.Add(-c.Idle))
		}
	}
	r.Clients = slices.DeleteFunc(distinct(u.Uses), harmless)
	connected := slices.ContainsFunc(r.Clients, func(c adminclient.Use) bool { return c.Idle == 0 })
	if len(r.Users)+len(r.Keys) == 0 && len(r.Unknown) == 0 && !connected {
		r.Until = until
	}
}

// Rotation returns the progress of a's rotation. It asks the given members for their clients.
func (f *Fleet) Rotation(ctx context.Context, a *CA, all []member.Member) (adminclient.Rotation, error) {
	return a.rotation(func() usage { return f.usage(ctx, all, a.current()) })
}

func (a *CA) rotation(survey func() usage) (adminclient.Rotation, error) {
	a.mu.Lock()
	k := a.keys
	r := adminclient.Rotation{Step: string(k.step), Waiting: a.waiting.reason, MembersTrustOld: len(a.keys.members) > 1 || a.keys.plain}
	r.Finishing = a.finishing && k.step == Idle
	for _, c := range a.keys.clients {
		if a.keys.clients[0].external && c.external {
			r.ExternalCAs = append(r.ExternalCAs, c.cert.Subject.CommonName)
		}
	}
	a.mu.Unlock()
	r.CA = k.members.newest(k.step).id()
	r.Created = k.created()
	var u usage
	if !r.MembersTrustOld { // Until then, a member that does not respond would only delay the response.
		u = survey()
	}
	r.Ports = u.ports
	if k.step != SignNew {
		r.Unknown = u.unknown
		return r, nil
	}
	records, err := a.unexpired()
	awaitClients(&r, k, k.clients.active().id(), records, u, a.now())
	if len(r.ExternalCAs) > 0 { // Any member may have clients of an external CA, which leave no record.
		r.Unknown = u.unknown
	}
	return r, err
}

// created returns when the newest CAs were created.
func (k *keys) created() time.Time { return k.members.newest(k.step).cert.NotAfter.Add(-caValidity) }

// RotationStart returns when the rotation in progress began, or zero. A migration counts only until the
// members have switched, because clients may keep their external CA indefinitely.
func (a *CA) RotationStart() time.Time {
	k := a.current()
	if k.step == Idle || k.step == SignNew && k.clients[0].external && len(k.members) == 1 {
		return time.Time{}
	}
	return k.created()
}

// Dependents returns the users and clients that forcing the rotation in progress would cut off.
func (f *Fleet) Dependents(ctx context.Context, a *CA, all []member.Member) (adminclient.Dependents, error) {
	k := a.current()
	u := f.usage(ctx, all, k)
	records, err := a.unexpired()
	active := k.clients.active().id()
	successor := active
	if k.step == Idle || k.step == TrustNew { // The active CA is the one to be dropped, and earlier ones are gone.
		maps.DeleteFunc(records, func(_ string, r issuedRecord) bool { return !r.Revoked && r.Issuer != active })
		successor = ""
		for i := range u.Uses {
			u.Uses[i].OldCA = !u.Uses[i].OldCA
		}
	}
	var r adminclient.Rotation
	awaitClients(&r, k, successor, records, u, a.now())
	r.Unknown = u.unknown
	r.Ports = u.ports
	return r.Dependents, err
}

// checkNotSuperseded returns an error if the member trusts a newer CA than this signer has, so that
// the signer does not reinstate a CA that another host has replaced. If signers replicate the keys,
// the check ignores a CA that is not active yet, because that CA may have been lost with the host
// that started the rotation.
func (k *keys) checkNotSuperseded(c *Certificates, now time.Time) error {
	theirs, err := parseCertificates(c.Members)
	if err != nil {
		return err
	}
	if k.signerPolicy != "" {
		theirs = theirs[:1]
	}
	for _, cert := range theirs {
		known := slices.ContainsFunc(k.members, func(ca caCert) bool { return ca.cert.Equal(cert) })
		if !known && cert.NotBefore.After(k.members[0].cert.NotBefore) && cert.NotBefore.Before(now) {
			return fmt.Errorf("the member trusts the CA %s, which this host does not have, because another host with "+
				"the CA keys has rotated the CA; copy the directory %s from that host, or remove it on this host",
				strings.TrimSpace(cert.Subject.CommonName), Directory)
		}
	}
	return nil
}
