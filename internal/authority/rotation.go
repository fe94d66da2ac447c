package authority

import (
	"cmp"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"
)

// Step is how far the exchange of the authority is. It is kept with the keys, so whoever opens
// them goes on from there.
type Step string

// The steps. Each ends when all members have in service what it brings.
const (
	Idle      Step = ""
	Migrating Step = "adopting"    // members that were there before the authority take its certificates, each by a command
	TrustNew  Step = "introducing" // the next authority is trusted, too, and does not sign yet
	SignNew   Step = "replacing"   // the next one signs, and the one before is trusted still
)

// Rotation is how far the exchange of the authority is, for people.
type Rotation struct {
	Step    Step   `json:"step"`
	Waiting string `json:"waiting,omitempty"` // what it waits for
	Members bool   `json:"members"`           // members still trust the authority before
	// Programs are users whose certificates the authority before has signed. It is trusted for
	// them until they have new ones.
	Programs []string `json:"programs,omitempty"`
	// Until is when the authority before is forgotten, if all programs have new certificates: they
	// have to take them into service. Zero: that waits for something else.
	Until time.Time `json:"until,omitzero"`
	// ExternalCAs are authorities without keys that programs may have certificates from, and trust.
	ExternalCAs []string `json:"elsewhere,omitempty"`
}

// update replaces the keys on disk, and then in memory, if edit changes them. It runs under mu.
func (a *Authority) update(edit func(*keys) error) error {
	a.delivering.Lock()
	defer a.delivering.Unlock()
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.isDeleted() {
		return errKeysDeleted
	}
	next := *a.keys
	next.members, next.clients = slices.Clone(next.members), slices.Clone(next.clients)
	if err := edit(&next); err != nil || next.version() == a.keys.version() {
		return err
	}
	if err := next.write(a.files); err != nil {
		return err
	}
	a.keys, a.waiting = &next, ""
	a.Wake()
	return nil
}

// Wake has renewal look at the members at once.
func (a *Authority) Wake() {
	select {
	case a.changed <- struct{}{}:
	default: // it is to hear of an earlier change still
	}
}

// Rotate begins to exchange the authority. Renewal goes on with it, step by step. If that is
// under way, nothing changes.
func (a *Authority) Rotate() error {
	if a.current().step != Idle {
		return nil
	}
	return a.update(func(k *keys) error {
		if k.step != Idle {
			return nil
		}
		k.step = TrustNew
		k.generation++
		for name, all := range map[string]*[]ca{members: &k.members, clients: &k.clients} {
			next, err := newCA(name, a.now(), *all)
			if err == nil {
				err = next.crossSignBy((*all)[0])
			}
			if err != nil {
				return err
			}
			*all = append(*all, next)
		}
		return nil
	})
}

// crossSignBy has the authority before sign for this one.
func (s *ca) crossSignBy(before ca) error {
	form := *s.cert
	form.SerialNumber, form.MaxPathLen, form.MaxPathLenZero = serial(), 0, true
	form.AuthorityKeyId = before.cert.SubjectKeyId // two authorities of a day have one name, and programs take this for its own signature without it
	if form.NotAfter.After(before.cert.NotAfter) {
		form.NotAfter = before.cert.NotAfter
	}
	der, err := x509.CreateCertificate(rand.Reader, &form, before.cert, s.cert.PublicKey, before.key)
	if err != nil {
		return err
	}
	s.crossSigned, err = x509.ParseCertificate(der)
	return err
}

// advance goes to the next step, if all members have what the keys before them brought.
func (a *Authority) advance(before *keys, waiting string, log *slog.Logger) error {
	if before.step == Idle || before != a.current() {
		return nil
	}
	waiting = cmp.Or(waiting, before.awaitsParent())
	a.mu.Lock()
	if a.waiting = waiting; waiting == "" {
		a.confirmed = before
	}
	a.mu.Unlock()
	if waiting != "" {
		return nil
	}
	if before.step == TrustNew || before.step == Migrating {
		log.Info("all members trust the next authority; it signs from now on")
		return a.switchSigner()
	}
	programs, until, err := a.usersOfOldCA()
	needed := len(programs) > 0 || a.now().Before(until) || before.clients[0].external
	if err != nil || needed && len(before.members) == 1 {
		return err
	}
	log.Info("all members have certificates of the next authority; the one before is trusted no more", "but-for-programs", needed)
	return a.dropOldCA(!needed)
}

// switchSigner lets the next authority sign.
func (a *Authority) switchSigner() error {
	return a.update(func(k *keys) error {
		if k.step == SignNew || k.step == Idle {
			return nil
		}
		k.step = SignNew
		slices.Reverse(k.members)
		if !k.clients[0].external { // else programs would believe no member any more
			slices.Reverse(k.clients)
		}
		return nil
	})
}

// dropOldCA ends the trust in the authority before.
func (a *Authority) dropOldCA(forPrograms bool) error {
	return a.update(func(k *keys) error {
		if k.step != SignNew {
			return nil
		}
		only := func(all []ca) []ca {
			all = signing(all)[:1]
			all[0].crossSigned = nil
			return all
		}
		k.members, k.plain = only(k.members), false
		if forPrograms {
			k.clients, k.step = only(k.clients), Idle
		}
		return nil
	})
}

// ForceStep goes to the next step, whoever does not have yet what this one brings. Members that were
// away for the last step, and programs with old certificates, are cut off by it.
func (a *Authority) ForceStep() error {
	switch a.current().step {
	case Migrating:
		return errors.New("members have not taken the cluster's certificates yet, and would be cut off: run \"kvd cluster join\" on their hosts, or remove them")
	case TrustNew:
		return a.switchSigner()
	case SignNew:
		if behind, err := a.switchClientSigner(); behind || err != nil {
			return err
		}
		return a.dropOldCA(true)
	default:
		return nil
	}
}

// switchClientSigner has members show clients certificates of this authority in place of a foreign one's. It
// reports whether they are about to get them: the foreign one is dropped behind that.
func (a *Authority) switchClientSigner() (behind bool, err error) {
	a.mu.Lock()
	all, underWay := a.keys.clients, a.waiting == "" && a.confirmed != a.keys
	a.mu.Unlock()
	if !all[0].external {
		return underWay && all[len(all)-1].external, nil
	}
	return true, a.update(func(k *keys) error {
		own := signing(k.clients)
		k.clients = slices.Concat(own, k.clients[:len(k.clients)-len(own)])
		return nil
	})
}

// maxClientGrace is how long programs have to take new certificates into service, which may have to
// be brought to other hosts before.
const maxClientGrace = time.Hour

// usersOfOldCA returns the users whose certificates an authority before has signed. The others have
// until some moment to use their new ones; zero: there is nobody who had another one.
func (a *Authority) usersOfOldCA() (users []string, until time.Time, err error) {
	made, err := a.issued()
	k := a.current()
	newest := signing(k.clients)[0].id()
	latest := map[string]issued{} // a program's newest certificate takes the place of the others
	before := map[string]bool{}   // users that had one of an authority before
	for _, i := range made {
		if !a.now().Before(i.NotAfter) || i.Revoked {
			continue
		}
		before[i.User] = before[i.User] || i.Signer != newest
		if !i.Issued.Before(latest[i.User].Issued) {
			latest[i.User] = i
		}
	}
	for user := range before {
		if !before[user] {
			continue
		}
		if latest[user].Signer != newest {
			users = append(users, user)
		} else if change := latest[user].Issued.Add(min(k.validity/6, maxClientGrace)); change.After(until) {
			until = change
		}
	}
	slices.Sort(users)
	return users, until, err
}

// Rotation returns how far the exchange of the authority is.
func (a *Authority) Rotation() (Rotation, error) {
	a.mu.Lock()
	r := Rotation{Step: a.keys.step, Waiting: a.waiting, Members: len(a.keys.members) > 1 || a.keys.plain}
	for _, s := range a.keys.clients {
		if a.keys.clients[0].external && s.external {
			r.ExternalCAs = append(r.ExternalCAs, s.cert.Subject.CommonName)
		}
	}
	a.mu.Unlock()
	if r.Step != SignNew {
		return r, nil
	}
	programs, until, err := a.usersOfOldCA()
	if r.Programs = programs; len(programs) == 0 {
		r.Until = until
	}
	return r, err
}

// checkNotSuperseded refuses to bring back an authority that another host has replaced. Among holders that follow
// each other one that signs nothing yet does not count: it may be lost with the host that began the rotation.
func (k *keys) checkNotSuperseded(c *Certificates, now time.Time) error {
	theirs, err := parseCertificates(c.Members)
	if err != nil {
		return err
	}
	if k.signers != "" {
		theirs = theirs[:1]
	}
	for _, cert := range theirs {
		known := slices.ContainsFunc(k.members, func(s ca) bool { return s.cert.Equal(cert) })
		if !known && cert.NotBefore.After(k.members[0].cert.NotBefore) && cert.NotBefore.Before(now) {
			return fmt.Errorf("the member trusts %s, which this host does not have: another host that holds the authority has exchanged it; copy the directory %s from there, or remove it here",
				strings.TrimSpace(cert.Subject.CommonName), Directory)
		}
	}
	return nil
}
