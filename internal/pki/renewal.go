package pki

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"
	"unicode"

	"kvd/internal/state/member"
	"kvd/internal/state/quorum"
)

const (
	maxRenewalPause = 10 * time.Minute // between passes
	minRenewalPause = 100 * time.Millisecond
)

// Renewal keeps the certificates of all members up to date, replicates the CA keys to the other
// signers, and advances a CA rotation. Every signer runs one.
//
// Renewal is a reconciliation loop. Each pass starts from scratch:
//
//  1. It reads the membership through a quorum, so that nothing is sent to a removed member.
//     Without a quorum the pass changes nothing.
//  2. It fetches the version of every member's keys. If another signer has newer keys, the pass
//     ends; the status request has woken that signer, which sends its keys here.
//  3. It chooses the signers and sends them the keys and records that they lack.
//  4. It reads the certificates that each member has loaded, and reissues them if renewalReason
//     finds a reason.
//  5. If no member and no signer is behind, and the keys have not changed during the pass, it
//     advances the rotation by one step.
//
// Signers push certificates instead of waiting for members to ask, so that a rotation does not
// depend on the members' timers. Several signers may run passes concurrently. That is safe because
// a member rejects certificates older than its current ones, and because two signers that take the
// same rotation step arrive at the same version of the keys.
//
// The pause between passes is 1/100 of the certificates' validity period, clamped between
// minRenewalPause and maxRenewalPause. CA.Wake starts a pass immediately. Passes run at least once
// a second during a rotation or while a revocation is undelivered. After any other incomplete pass,
// Renewal retries with exponential backoff. Certificates are renewed after two thirds of their
// validity period, which leaves one third for reaching a member that is down.
//
// The unexported fields belong to the goroutine that calls Run. They only pace retries and suppress
// repeated log messages, so a restart loses nothing that matters for safety.
type Renewal struct {
	Fleet
	CA     *CA
	Logger *slog.Logger

	logged            map[member.ID]string // the last error logged for each member
	revocationPending bool                 // a member may not have received a revocation
	incomplete        bool                 // the last pass left work undone
	tooFewSigners     bool                 // a voter lacks the keys although all members are reachable
	keysRejected      bool                 // a member rejected the keys in the last pass
}

// Run performs passes until ctx is canceled or the keys are deleted.
func (r *Renewal) Run(ctx context.Context) {
	for retry, failures := time.Second, 0; ; {
		before := r.CA.current()
		if err := r.pass(ctx); err == nil || ctx.Err() != nil {
			failures = 0
		} else {
			failures++
			if failures == 2 { // A single failure may be a race with another signer.
				r.Logger.Warn("failed to renew the cluster's certificates; retrying", "error", err)
			}
		}
		pause := min(max(before.validity/100, minRenewalPause), maxRenewalPause)
		switch {
		case before.step != Idle || r.revocationPending:
			pause = min(pause, time.Second)
		case r.incomplete:
			pause = min(pause, retry)
			retry = min(2*retry, maxRenewalPause)
		default:
			retry = time.Second
		}
		select {
		case <-r.CA.changed:
			retry = time.Second
		case <-time.After(pause):
		case <-r.CA.deleted:
			return
		case <-ctx.Done():
			return
		}
	}
}

// pass updates all signers and members once, and advances the rotation if all of them are up to
// date.
func (r *Renewal) pass(ctx context.Context) error {
	r.incomplete = true
	if r.logged == nil {
		r.logged = map[member.ID]string{}
	}
	before := r.CA.current()
	missing := []string(nil)
	all, err := r.Members(ctx)
	noQuorum := err != nil
	if noQuorum {
		missing = []string{"cannot confirm the current membership: " + err.Error()}
		err = nil
	} else if before, missing, err = r.replicateKeys(ctx, all); err == nil {
		outdated, current := r.checkMembers(ctx, all)
		missing = append(outdated, missing...)
		noQuorum = len(member.Voters(current)) < quorum.Size(len(member.Voters(all)))
	}
	if err = cmp.Or(ctx.Err(), err); err != nil {
		return err
	}
	revoked, err := r.CA.revoked()
	if err != nil {
		return err
	}
	waiting := strings.Join(missing, "\n")
	r.incomplete = waiting != "" || r.tooFewSigners
	r.revocationPending = waiting != "" && len(revoked) > 0
	if before.plain && before.step == SignNew && waiting == "" {
		if moved, err := r.upgradeNextPeerURL(ctx); moved || err != nil {
			return err
		}
	}
	return r.CA.advance(before, delay{waiting, noQuorum}, func() usage { return r.usage(ctx, all, before) }, r.Logger)
}

// checkMembers checks every member. It returns one message for each that is not up to date, and those that are.
func (r *Renewal) checkMembers(ctx context.Context, all []member.Member) (missing []string, current []member.Member) {
	for _, m := range all {
		if !m.Started() {
			missing = append(missing, fmt.Sprintf("member %s has not started; start it or remove it", m.ID))
			continue
		}
		if m.ID == r.Self {
			m = r.withSources(ctx, m, all)
		}
		err := r.checkMember(ctx, m)
		if errors.Is(err, errors.ErrUnsupported) && r.CA.current().step == Migrating {
			err = errNotMigrated
		}
		if errors.Is(err, errors.ErrUnsupported) {
			err = r.checkUnmanaged(ctx, m)
		}
		r.logOnce(m, err)
		if err != nil {
			missing = append(missing, fmt.Sprintf("member %s: %v", m.Name, err))
		} else {
			current = append(current, m)
		}
	}
	return missing, current
}

// withSources returns self with the source addresses of its outgoing connections added to its URLs,
// so that its certificates list those addresses.
func (r *Renewal) withSources(ctx context.Context, self member.Member, all []member.Member) member.Member {
	self.ClientURLs = slices.Clone(self.ClientURLs)
	for _, m := range all {
		for _, source := range r.Sources(ctx, m.PeerURLs) {
			self.ClientURLs = append(self.ClientURLs, "https://"+net.JoinHostPort(source, "0"))
		}
	}
	return self
}

// errNotMigrated means that a migration is waiting for a member.
var errNotMigrated = errors.New("the member has no certificates from the built-in CA yet; " +
	"run \"echo TOKEN | kvd cluster join -\" on its host (create a token with kvctl cluster invite)")

// checkUnmanaged checks a member whose certificates are copied to it by an operator, such as an
// etcd member.
func (r *Renewal) checkUnmanaged(ctx context.Context, m member.Member) error {
	why, err := r.servesOldCA(ctx, m, r.CA.current())
	if why != "" {
		err = errors.New("the member needs new certificate files: kvctl cluster certificates --export")
	}
	return err
}

// logOnce logs a member's error unless it repeats the previous one.
func (r *Renewal) logOnce(m member.Member, err error) {
	if err == nil || errors.Is(err, errors.ErrUnsupported) || errors.Is(err, context.Canceled) {
		delete(r.logged, m.ID)
	} else if err.Error() != r.logged[m.ID] {
		r.logged[m.ID] = err.Error()
		r.Logger.Warn("failed to renew a member's certificates; retrying",
			"name", m.Name, "remote-peer-id", m.ID.String(), "error", err)
	}
}

// checkMember reads a member's certificates and renews them if necessary.
func (r *Renewal) checkMember(ctx context.Context, m member.Member) error {
	a := r.CA
	has, err := r.read(ctx, m)
	if err != nil {
		return err
	}
	if err := errors.Join(a.catchUp(a.current(), has), a.learnRevoked(has)); err != nil {
		return err
	}
	k := a.current()
	if err := k.checkNotSuperseded(has, a.now()); err != nil {
		return err
	}
	if k.step == Migrating && !k.trustedBy(has) {
		return errNotMigrated
	}
	reason, err := r.renewalReason(ctx, k, m, has)
	if err != nil || reason == "" {
		return err
	}
	if err := r.checkOwner(has, m); err != nil {
		return err
	}
	if err := r.renew(ctx, m, has); err != nil {
		return err
	}
	r.Logger.Info("renewed a member's certificates", "name", m.Name, "remote-peer-id", m.ID.String(), "reason", reason)
	if reason, err = r.servesOldCA(ctx, m, k); err == nil && reason != "" {
		err = errors.New(reason)
	}
	return err
}

// renewalReason returns the first reason to renew a member's certificates, or "" if there is none.
func (r *Renewal) renewalReason(ctx context.Context, k *keys, m member.Member, has *Certificates) (reason string, err error) {
	if !bytes.Equal(has.Members, k.members.pem()) || !bytes.Equal(has.Clients, k.clients.pem()) {
		return "the trusted CAs have changed", nil
	}
	now := r.CA.now()
	if reason, err = k.renewalDue(has.Peer, k.members, m, now); reason != "" || err != nil {
		return reason, err
	}
	if reason, err = k.renewalDue(has.Client, k.clients, m, now); reason != "" || err != nil {
		return reason, err
	}
	if reason, err = r.CA.missingRevocations(has); reason != "" || err != nil {
		return reason, err
	}
	return r.servesOldCA(ctx, m, k)
}

// renew reissues a member's certificates and waits until the member has loaded them.
func (r *Renewal) renew(ctx context.Context, m member.Member, has *Certificates) error {
	a := r.CA
	a.delivering.Lock()
	defer a.delivering.Unlock()
	if a.isDeleted() {
		return errKeysDeleted
	}
	fresh, err := a.reissue(has, m)
	if err != nil {
		return err
	}
	return r.write(ctx, m, a.current(), fresh)
}

// checkOwner returns an error if the certificates belong to a different member of this cluster. It
// accepts an ID that the cluster has never had, because such an ID predates a restore, which
// assigns new IDs to all members.
func (f *Fleet) checkOwner(c *Certificates, m member.Member) error {
	cert, err := parseCertificate(c.Peer)
	if err != nil {
		return err
	}
	if id := MemberOf(cert); id != 0 && id != m.ID && f.EverMember(id) {
		return notIssuedToError(m)
	}
	return nil
}

func notIssuedToError(m member.Member) error {
	return fmt.Errorf("member %s presents a certificate that this CA did not issue to it; %s", m.Name, remedyJoin)
}

// servesOldCA returns a reason if a member still presents a certificate from the old CA, in which
// case dropping that CA would cut the member off. It checks with a TLS handshake, because a local
// command may have written files that the member has not loaded.
func (r *Renewal) servesOldCA(ctx context.Context, m member.Member, k *keys) (why string, err error) {
	if k.step != SignNew {
		return "", nil // No CA is about to be dropped.
	}
	cert, err := r.ServedCertificate(ctx, m.PeerURLs)
	if err == nil && cert.CheckSignatureFrom(k.members[0].cert) != nil {
		why = "the member presents a certificate from the old CA"
	}
	return why, err
}

// renewalDue returns the reason why one of a member's certificates must be renewed, or "" if there is
// none. cas is the CA list for that certificate's purpose.
func (k *keys) renewalDue(text []byte, cas caList, m member.Member, now time.Time) (reason string, err error) {
	cert, err := parseCertificate(text)
	if err != nil {
		return "", err
	}
	switch left := cert.NotAfter.Sub(now); {
	case k.keepUntilExpiry(cas, cert, now):
		return "", nil
	case cas.issuerOf(cert) != cas.active():
		return "the active CA has changed", nil
	case !bytes.HasSuffix(text, cas.chain()):
		return "the chain has changed", nil
	case MemberOf(cert) != m.ID:
		return "the member's ID is missing", nil
	case len(missingHosts(cert, m)) > 0 && cas.parentRoots() == nil: // A parent CA may forbid the missing names.
		return "an address of the member is missing", nil
	case left <= k.validity/3+k.validity/500: // Renew slightly early, before the expiry warning starts.
		return "two thirds of the validity period have passed", nil
	case left > k.validity+clockSkew:
		return "the validity period is longer than the policy allows", nil
	}
	return "", nil
}

// missingHosts returns the names and addresses of a member that its certificate lacks.
func missingHosts(cert *x509.Certificate, m member.Member) []string {
	return slices.DeleteFunc(HostsOf(m), func(host string) bool {
		// A certificate cannot list non-ASCII names.
		ascii := !strings.ContainsFunc(host, func(r rune) bool { return r > unicode.MaxASCII })
		return !ascii || cert.VerifyHostname(host) == nil
	})
}

// reissue issues new certificates for a member. It takes the identity from the current
// certificates, which a trusted members CA must have issued. It keeps all of their hosts, because
// the member may be about to move.
func (a *CA) reissue(c *Certificates, m member.Member) (*Certificates, error) {
	was, err := parseCertificate(c.Peer)
	if err != nil {
		return nil, err
	}
	if a.current().members.issuerOf(was) == nil {
		return nil, notIssuedToError(m)
	}
	identity := Identity{
		ID:        m.ID,
		Name:      nameIn(was),
		Hosts:     slices.Concat(hostsIn(was), missingHosts(was, m)),
		notBefore: was.NotBefore,
	}
	// The clock was wrong either then or now, so make the certificates valid at both times.
	if a.now().Before(was.NotBefore) {
		identity.notAfter = was.NotAfter
	}
	fresh, err := a.SignMember(was.PublicKey, identity)
	if err != nil {
		return nil, err
	}
	k := a.current()
	if k.keepUntilExpiry(k.members, was, a.now()) {
		fresh.Peer = c.Peer
	}
	if cert, err := parseCertificate(c.Client); err == nil && k.keepUntilExpiry(k.clients, cert, a.now()) {
		fresh.Client = c.Client
	}
	return fresh, nil
}

// keepUntilExpiry reports whether a certificate from an external CA must stay in use because not
// all verifiers trust the new CA yet. kvd cannot renew such a certificate, so it is replaced anyway
// shortly before it expires.
func (k *keys) keepUntilExpiry(all caList, cert *x509.Certificate, now time.Time) bool {
	by := all.issuerOf(cert)
	return all[0].external && by != nil && by.external && cert.NotAfter.Sub(now) > k.validity/90
}
