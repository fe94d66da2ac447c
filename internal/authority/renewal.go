package authority

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"
	"unicode"

	"kvd/internal/member"
)

const (
	maxRenewalPause = 10 * time.Minute // between two looks at the members' certificates
	minRenewalPause = 100 * time.Millisecond
)

// Remote is how the holder of the authority reaches other members.
type Remote interface {
	// Certificates returns what a member answers to a GET without a body, or a PUT with one,
	// of a page on its port for members. The error is errors.ErrUnsupported if it does not
	// know the page.
	Certificates(ctx context.Context, urls []string, body []byte) ([]byte, error)
	// Authority returns what a member answers on a page that HandlePage has added, in the same way.
	Authority(ctx context.Context, urls []string, page string, body []byte) ([]byte, error)
}

// Fleet is the hosts of all members.
type Fleet struct {
	Members    func(ctx context.Context) ([]member.Member, error)
	EverMember func(member.ID) bool // whether an ID is or was that of a member
	Self       member.ID
	Host       *Host // this one
	Remote     Remote
	// ServedCertificate returns the certificate that a member shows on its port for members.
	ServedCertificate func(ctx context.Context, urls []string) (*x509.Certificate, error)
	// Sources is SourceAddresses.
	Sources func(ctx context.Context, urls []string) []string
	// Move tells the cluster that a member is at other URLs.
	Move func(ctx context.Context, id member.ID, urls []string) error
}

// Renewal looks after the certificates of all members, on each host that holds the authority.
type Renewal struct {
	Fleet
	Authority *Authority
	Log       *slog.Logger

	revocationPending bool      // a member may not have heard yet of a revoked certificate
	incomplete        bool      // the last pass has left something undone
	tooFewHolders     bool      // fewer hosts hold the keys than should, although all members answer
	keysRefused       bool      // a member did not take the keys at the last pass
	awaySince         time.Time // when all holders answered last
}

// Run renews what has to be renewed, until ctx ends or the keys are deleted. A member that cannot be
// reached is tried again: a third of the certificates' life is left for it.
func (r *Renewal) Run(ctx context.Context) {
	told := map[member.ID]string{}
	for retry, failures := time.Second, 0; ; {
		before := r.Authority.current()
		if err := r.pass(ctx, told); err == nil || ctx.Err() != nil {
			failures = 0
		} else if failures++; failures == 2 { // a first one may be a race with another holder
			r.Log.Warn("the cluster's certificates cannot be looked after; this is tried again", "error", err)
		}
		pause := min(max(before.validity/100, minRenewalPause), maxRenewalPause)
		switch {
		case before.step != Idle || r.revocationPending:
			pause = min(pause, time.Second)
		case r.incomplete:
			pause, retry = min(pause, retry), min(2*retry, maxRenewalPause)
		default:
			retry = time.Second
		}
		select {
		case <-r.Authority.changed:
			retry = time.Second
		case <-time.After(pause):
		case <-r.Authority.deleted:
			return
		case <-ctx.Done():
			return
		}
	}
}

// pass looks after all holders and members once, and goes on with the exchange of the authority if they
// have what they should.
func (r *Renewal) pass(ctx context.Context, told map[member.ID]string) error {
	r.incomplete = true
	before, missing, err := r.visit(ctx, told)
	if err = cmp.Or(ctx.Err(), err); err != nil {
		return err
	}
	revoked, err := r.Authority.revoked()
	if err != nil {
		return err
	}
	waiting := strings.Join(missing, "\n")
	r.incomplete, r.revocationPending = waiting != "" || r.tooFewHolders, waiting != "" && len(revoked) > 0
	if before.plain && before.step == SignNew && waiting == "" {
		if moved, err := r.upgradeNextPeerURL(ctx); moved || err != nil {
			return err
		}
	}
	return r.Authority.advance(before, waiting, r.Log)
}

// visit brings the keys to the holders, and then certificates to the members. It returns those keys, and
// who does not have yet what they bring.
func (r *Renewal) visit(ctx context.Context, told map[member.ID]string) (k *keys, missing []string, err error) {
	all, err := r.Members(ctx)
	if err != nil {
		return r.Authority.current(), []string{"who the members are is not known now: " + err.Error()}, nil
	}
	if k, missing, err = r.replicateKeys(ctx, all); err != nil {
		return nil, nil, err
	}
	return k, append(r.checkMembers(ctx, all, told), missing...), nil
}

// checkMembers looks after all members. It returns why some of them do not have yet what they should.
func (r *Renewal) checkMembers(ctx context.Context, all []member.Member, told map[member.ID]string) (missing []string) {
	for _, m := range all {
		if !m.Started() {
			missing = append(missing, fmt.Sprintf("member %s has not started: start it, or remove it", m.ID))
			continue
		}
		if m.ID == r.Self {
			m = r.withSources(ctx, m, all)
		}
		_, err := r.checkMember(ctx, m)
		if errors.Is(err, errors.ErrUnsupported) && r.Authority.current().step == Migrating {
			err = errNotMigrated
		}
		if errors.Is(err, errors.ErrUnsupported) {
			err = r.checkUnmanaged(ctx, m)
		}
		r.tell(m, err, told)
		if err != nil {
			missing = append(missing, fmt.Sprintf("member %s: %v", m.Name, err))
		}
	}
	return missing
}

// withSources returns this member with the addresses among its URLs from which it reaches all others.
func (r *Renewal) withSources(ctx context.Context, self member.Member, all []member.Member) member.Member {
	self.ClientURLs = slices.Clone(self.ClientURLs)
	for _, m := range all {
		for _, source := range r.Sources(ctx, m.PeerURLs) {
			self.ClientURLs = append(self.ClientURLs, "https://"+net.JoinHostPort(source, "0"))
		}
	}
	return self
}

// errNotMigrated is why the members of a cluster wait for one that was there before the authority.
var errNotMigrated = errors.New("it has not taken the cluster's certificates yet: run \"kvd cluster join TOKEN\" on its host (for a token: kvctl cluster invite)")

// checkUnmanaged looks at a member that takes its certificates from files alone, as those of
// etcd do. It is told of the authorities by new files.
func (r *Renewal) checkUnmanaged(ctx context.Context, m member.Member) error {
	why, err := r.servesOldCA(ctx, m, r.Authority.current())
	if why != "" {
		err = errors.New("it needs new files: kvctl cluster certificates --export")
	}
	return err
}

// tell logs what went wrong with a member, once.
func (r *Renewal) tell(m member.Member, err error, told map[member.ID]string) {
	text := ""
	if err != nil && !errors.Is(err, errors.ErrUnsupported) && !errors.Is(err, context.Canceled) {
		text = err.Error()
	}
	if text != "" && text != told[m.ID] {
		r.Log.Warn("the certificates of a member could not be looked after; this is tried again", "name", m.Name, "remote-peer-id", m.ID.String(), "error", err)
	}
	told[m.ID] = text
}

// checkMember reads a member's certificates, and renews them if it is time. It returns those that are
// in service then.
func (r *Renewal) checkMember(ctx context.Context, m member.Member) (*Certificates, error) {
	now, err := r.read(ctx, m)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(r.Authority.catchUp(r.Authority.current(), now), r.Authority.learnRevoked(now)); err != nil {
		return nil, err
	}
	k := r.Authority.current()
	if err := k.checkNotSuperseded(now, r.Authority.now()); err != nil {
		return nil, err
	}
	if k.step == Migrating && !trusts(now.Members, signing(k.members)[0].cert) {
		return nil, errNotMigrated
	}
	why, err := k.due(now, m, r.Authority.now())
	if err == nil && why == "" {
		why, err = r.Authority.missingRevocations(now)
	}
	if err == nil && why == "" {
		why, err = r.servesOldCA(ctx, m, k)
	}
	if err != nil || why == "" {
		return now, err
	}
	if err := r.checkOwner(now, m); err != nil {
		return nil, err
	}
	fresh, err := r.renew(ctx, m, now)
	if err != nil {
		return nil, err
	}
	r.Log.Info("renewed a member's certificates", "name", m.Name, "remote-peer-id", m.ID.String(), "reason", why)
	if why, err = r.servesOldCA(ctx, m, k); err == nil && why != "" {
		err = errors.New(why)
	}
	return fresh, err
}

// renew puts new certificates into a member's service in the place of those that it has.
func (r *Renewal) renew(ctx context.Context, m member.Member, has *Certificates) (*Certificates, error) {
	a := r.Authority
	a.delivering.Lock()
	defer a.delivering.Unlock()
	if a.isDeleted() {
		return nil, errKeysDeleted
	}
	fresh, err := a.reissue(has, m)
	if err != nil {
		return nil, err
	}
	return fresh, r.write(ctx, m, a.current(), fresh)
}

// checkOwner refuses certificates that were made for another member of this cluster. An ID that the cluster
// never had is from before it was restored: then all members have new ones.
func (f *Fleet) checkOwner(c *Certificates, m member.Member) error {
	cert, err := parseCertificate(c.Peer)
	if err != nil {
		return err
	}
	if id := MemberOf(cert); id != 0 && id != m.ID && f.EverMember(id) {
		return errNotMadeFor(m)
	}
	return nil
}

func errNotMadeFor(m member.Member) error {
	return fmt.Errorf("member %s shows a certificate that this authority has not made for it: %s", m.Name, remedyJoin)
}

// servesOldCA returns why a member would be cut off if the authority before were trusted no more; "": it would
// not be. What it has on disk does not tell: a command on its host may write there, too.
func (r *Renewal) servesOldCA(ctx context.Context, m member.Member, k *keys) (why string, err error) {
	if k.step != SignNew {
		return "", nil // who trusts the authority before alone believes the next one by its bridge
	}
	cert, err := r.ServedCertificate(ctx, m.PeerURLs)
	if err == nil && cert.CheckSignatureFrom(k.members[0].cert) != nil {
		why = "it shows a certificate of the authority before"
	}
	return why, err
}

func (f *Fleet) read(ctx context.Context, m member.Member) (*Certificates, error) {
	if m.ID == f.Self {
		return f.Host.loaded(ctx)
	}
	text, err := f.Remote.Certificates(ctx, m.PeerURLs, nil)
	if err != nil {
		return nil, err
	}
	c := &Certificates{}
	return c, json.Unmarshal(text, c)
}

func (f *Fleet) write(ctx context.Context, m member.Member, k *keys, c *Certificates) error {
	if m.ID == f.Self {
		return f.Host.replace(ctx, c)
	}
	d, err := k.signMessage(c)
	if err != nil {
		return err
	}
	body, err := json.Marshal(d)
	if err != nil {
		return err
	}
	_, err = f.Remote.Certificates(ctx, m.PeerURLs, body)
	return err
}

// due returns why a member's certificates have to be renewed; "": they need not be.
func (k *keys) due(c *Certificates, m member.Member, now time.Time) (why string, err error) {
	if !bytes.Equal(c.Members, trusted(k.members)) || !bytes.Equal(c.Clients, trusted(k.clients)) {
		return "other authorities are trusted", nil
	}
	for _, side := range []struct {
		text  []byte
		all   []ca
		named bool // it has to name all hosts, and lacks none that a company forbids
	}{{c.Peer, k.members, true}, {c.Client, k.clients, companyRoots(k.clients) == nil}} {
		cert, err := parseCertificate(side.text)
		if err != nil {
			return "", err
		}
		left, by := cert.NotAfter.Sub(now), signerOf(side.all, cert)
		switch {
		case by == nil || by != &side.all[0] && !side.all[0].external:
			return "another authority signs", nil
		case k.keepUntilExpiry(side.all, cert, now):
			continue
		case !bytes.HasSuffix(side.text, chain(signing(side.all))):
			return "other certificates lead to their authority", nil
		case MemberOf(cert) != m.ID:
			return "they do not name the member", nil
		case len(missingHosts(cert, m)) > 0 && side.named:
			return "they do not name all addresses of the member", nil
		case left <= k.validity/3+k.validity/500: // before anybody is warned that they end soon
			return "two thirds of their life are over", nil
		case left > k.validity+clockSkew:
			return "they live longer than they should", nil
		}
	}
	return "", nil
}

// missingHosts returns the names and addresses by which a member is reached, and its certificate does not have.
func missingHosts(cert *x509.Certificate, m member.Member) []string {
	return slices.DeleteFunc(HostsOf(m), func(host string) bool {
		ascii := !strings.ContainsFunc(host, func(r rune) bool { return r > unicode.MaxASCII }) // others cannot be signed
		return !ascii || cert.VerifyHostname(host) == nil
	})
}

// reissue signs a member's certificates anew. Who it is is taken from those that it has, which the
// authority has signed. Where it was reached stays in them: it may be on its way to another address.
func (a *Authority) reissue(c *Certificates, m member.Member) (*Certificates, error) {
	was, err := parseCertificate(c.Peer)
	if err != nil {
		return nil, err
	}
	if signerOf(a.current().members, was) == nil {
		return nil, errNotMadeFor(m)
	}
	who := Identity{ID: m.ID, Name: nameIn(was), Hosts: slices.Concat(hostsIn(was), missingHosts(was, m)), notBefore: was.NotBefore}
	if a.now().Before(was.NotBefore) { // the clock was wrong then, or is now: they have to be good by both
		who.notAfter = was.NotAfter
	}
	fresh, err := a.SignMember(was.PublicKey, who)
	if err != nil {
		return nil, err
	}
	k := a.current()
	for _, side := range []struct {
		all     []ca
		is, was *[]byte
	}{{k.members, &fresh.Peer, &c.Peer}, {k.clients, &fresh.Client, &c.Client}} {
		if cert, err := parseCertificate(*side.was); err == nil && k.keepUntilExpiry(side.all, cert, a.now()) {
			*side.is = *side.was
		}
	}
	return fresh, nil
}

// keepUntilExpiry reports whether a certificate of a foreign authority stays in service: not all who look at it
// know the next one. Nobody can renew it, so that ends a little before it does.
func (k *keys) keepUntilExpiry(all []ca, cert *x509.Certificate, now time.Time) bool {
	by := signerOf(all, cert)
	return all[0].external && by != nil && by.external && cert.NotAfter.Sub(now) > k.validity/90
}

// MemberOf returns the member that a certificate of an authority was made for; 0: none is named.
func MemberOf(cert *x509.Certificate) member.ID {
	if !strings.HasPrefix(cert.Subject.CommonName, memberPrefix) {
		return 0
	}
	id, err := member.ParseID(cert.Subject.SerialNumber)
	if err != nil {
		return 0
	}
	return id
}
