package authority

import (
	"bytes"
	"context"
	"crypto/x509"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/member"
)

const (
	// provisionalLife is how long certificates live that were signed without a token or a majority.
	// Renewal replaces them as soon as there is a majority.
	provisionalLife = time.Hour
	// inquiryLimit is how long other members have to say that one was removed.
	inquiryLimit = reachLimit
)

// restore signs again for a member's host that has no token, but the key of its certificate. It needs no
// majority, which ended certificates prevent.
func (d *JoinServer) restore(ctx context.Context, a *Authority, who *applicant) (*JoinResponse, error) {
	k, now := a.current(), a.now()
	if !who.proves(k) {
		return nil, refused("this host's certificate is not one that the cluster's authority has made for member %s: %s", who.data, joinAgain)
	}
	if err := who.checkClock(now); err != nil {
		return nil, err
	}
	is, all, err := d.knownMember(ctx, who)
	if err != nil {
		return nil, err
	}
	id := Identity{ID: is.ID, Name: nameIn(who.cert), Hosts: slices.Concat(hostsIn(who.cert), unnamed(who.cert, *is)), since: who.cert.NotBefore, life: min(k.life, provisionalLife)}
	if !isAt(*is, who.URL) {
		switch err := who.checkPlace(ctx, is, all); {
		case err == nil:
			id.Hosts = who.hosts()
		case validAt(who.cert, now):
			return nil, err
		}
	}
	fresh, err := a.SignMember(who.key, id)
	if err != nil {
		return nil, err
	}
	sealed, err := k.deliver(fresh)
	if err != nil {
		return nil, err
	}
	d.log.Info("signed again for a member whose certificate was of no use", "name", is.Name, "remote-peer-id", is.ID.String(), "peer-url", who.URL)
	a.Wake()
	return &JoinResponse{Member: is.ID, Delivery: sealed}, nil
}

// joinAgain is the remedy for a member's host that cannot help itself.
const joinAgain = `run "kvd cluster join TOKEN" on it, which keeps its data (for a token: kvctl cluster invite)`

// readmit signs for a host that has a token and the data of a member, whatever its key is. It needs
// no majority either.
func (d *JoinServer) readmit(ctx context.Context, a *Authority, i *TokenRecord, who *applicant) (*JoinResponse, error) {
	is, all, err := d.knownMember(ctx, who)
	if err != nil {
		return nil, err
	}
	k, earlier := a.current(), i.joiner(who.Key)
	adopts := k.adopted && isAt(*is, who.URL) && (earlier != nil || k.step == Migrating)
	switch {
	case earlier != nil && earlier.Member != is.ID:
		return nil, refused("this host has used the token for another member than %s: get a new one: kvctl cluster invite", is.ID)
	case who.trial:
		return &JoinResponse{}, nil
	case adopts:
		err = d.admitPresent(ctx, who, is, earlier != nil, a.now())
	case earlier == nil || earlier.URL != who.URL:
		err = who.checkPlace(ctx, is, all)
	}
	if err != nil {
		return nil, err
	}
	if earlier != nil || !who.proves(k) {
		if err := d.invitations.note(i.ID(), who.JoinedHost.as(is.ID)); err != nil {
			return nil, err
		}
	}
	if earlier == nil {
		d.log.Info("signed for a member's host by a token", "name", who.Name, "remote-peer-id", is.ID.String(), "peer-url", who.URL, "invitation", i.ID())
	}
	if a.now().Before(i.Expires) {
		return d.welcome(a, who, is, all, 0)
	}
	return d.welcome(a, who, is, all, min(k.life, provisionalLife)) // it has come in by its key alone
}

// knownMember returns the member whose data a host has, and all members, as this one knows them. This one
// may have slept through a removal, so the others are asked, too.
func (d *JoinServer) knownMember(ctx context.Context, who *applicant) (*member.Member, []member.Member, error) {
	known := d.cluster.Known()
	all := known.Members()
	at := slices.IndexFunc(all, func(m member.Member) bool { return m.ID == who.data })
	switch {
	case known.Removed(who.data) || at >= 0 && removedElsewhere(ctx, who.data, all):
		return nil, nil, errRemoved(who.data)
	case at < 0:
		return nil, nil, refused("the host has the data of member %s, which the cluster does not have: if it is to be a new member, %s", who.data, beginAnew)
	}
	return &all[at], all, nil
}

// beginAnew is the remedy for a host that has what is left of another member.
const beginAnew = `run "kvd cluster reset" on it, and take a new token (kvctl cluster invite)`

func errRemoved(id member.ID) error {
	return refused("this host was member %s, which has been removed from the cluster: %s", id, beginAnew)
}

// removedElsewhere reports whether one of the members says that another was removed. They are asked at
// their doors and need not prove who they are, as their certificates may have ended too: a lie refuses
// a certificate, and gives none.
func removedElsewhere(ctx context.Context, id member.ID, all []member.Member) bool {
	ctx, cancel := context.WithTimeout(ctx, inquiryLimit)
	defer cancel()
	var asking sync.WaitGroup
	var removed atomic.Bool
	for _, m := range all {
		if m.ID == id {
			continue
		}
		for _, address := range addressesOf(m.PeerURLs) {
			asking.Go(func() {
				conn, err := dial(ctx, address, []string{Protocol}, nil)
				if err != nil {
					return
				}
				if answer, err := converse(ctx, conn, &question{Inquiry: id}); err == nil && answer.Removed {
					removed.Store(true)
					cancel()
				}
			})
		}
	}
	asking.Wait()
	return removed.Load()
}

// proves reports whether the host has the key for which the authority has certified the member of its
// data, whenever that was. A foreign authority does not count: its keys may be in anybody's hands.
func (a *applicant) proves(k *keys) bool {
	if a.cert == nil || !a.bound || a.data == 0 || MemberOf(a.cert) != a.data || !bytes.Equal(a.cert.RawSubjectPublicKeyInfo, a.rawKey) {
		return false
	}
	by := signerOf(k.members, a.cert)
	return by != nil && !by.foreign
}

// checkPlace wants a member's host to be where it says, and the member to be nowhere else.
func (a *applicant) checkPlace(ctx context.Context, is *member.Member, all []member.Member) error {
	for _, m := range all {
		if m.ID != is.ID && (m.Name == a.Name || isAt(m, a.URL)) {
			return refused("member %s is called %s and is at %s, and this host has the data of member %s: look at --name and --address", m.ID, m.Name, strings.Join(m.PeerURLs, ","), is.ID)
		}
	}
	if !isAt(*is, a.URL) && runsAt(ctx, is.ID, is.PeerURLs) {
		return refused("member %s still answers at %s, and this host has its data at %s: if this is a copy, %s; if the member has moved, stop it at the old address", is.ID, strings.Join(is.PeerURLs, ","), a.URL, beginAnew)
	}
	return a.answers(ctx)
}

// runsAt reports whether somebody at one of the URLs has the key of a certificate that names a member.
func runsAt(ctx context.Context, id member.ID, urls []string) bool {
	return slices.ContainsFunc(addressesOf(urls), func(address string) bool {
		cert, err := shownAt(ctx, address)
		return err == nil && MemberOf(cert) == id
	})
}

// shownAt returns the certificate whose key somebody has at an address. It is not verified.
func shownAt(ctx context.Context, address string) (*x509.Certificate, error) {
	ctx, cancel := context.WithTimeout(ctx, reachLimit)
	defer cancel()
	conn, err := dial(ctx, address, nil, nil)
	if err != nil {
		return nil, err
	}
	defer conn.Close() //nolint:errcheck // nothing was said
	return conn.ConnectionState().PeerCertificates[0], nil
}

// answers connects to the host where members are going to look for it. Who has the host's key
// has to answer there: so a token is of no use to somebody who is nowhere, or elsewhere.
func (a *applicant) answers(ctx context.Context) error {
	address := net.JoinHostPort(a.host, a.port)
	cert, err := shownAt(ctx, address)
	switch {
	case err != nil:
		return refused("the member at %v cannot reach this host at %s (%v): members connect to each other, so look at --address, and at the firewall for port %s", a.to, address, err, a.port)
	case !bytes.Equal(cert.RawSubjectPublicKeyInfo, a.rawKey):
		return refused("somebody else answers at %s: look at --address, and at what leads there; if a member runs there whose key is lost, stop it first", address)
	}
	return nil
}

// isAt reports whether a member is at a URL, or at the same one in plain text.
func isAt(m member.Member, url string) bool {
	return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return secured(u) == url })
}
