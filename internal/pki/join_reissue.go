package pki

import (
	"bytes"
	"context"
	"crypto/x509"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/state/member"
)

const (
	// provisionalValidity is the validity period of certificates that are issued without a valid
	// token or a quorum. Renewal replaces them as soon as the cluster has a quorum.
	provisionalValidity = time.Hour
	// removalQueryTimeout limits how long a signer waits for other members to say whether a member
	// was removed.
	removalQueryTimeout = dialTimeout
)

// reissueByKey issues certificates to a member that has no token but proves that it has the key of
// its old certificate. It does not require a quorum, because expired certificates may be the reason
// why the cluster has no quorum.
func (s *JoinServer) reissueByKey(ctx context.Context, a *CA, host *joiningHost) (*JoinResponse, error) {
	k := a.current()
	now := a.now()
	if !host.provesMembership(k) {
		return nil, rejected("this host's certificate was not issued to member %s by the cluster's CA; %s",
			host.memberID, remedyJoin)
	}
	if err := host.checkClock(now); err != nil {
		return nil, err
	}
	// checkMove and knownMember may both have to wait for addresses at which no member responds any
	// more, so they run concurrently.
	var moveErr error
	checked := false
	var checking sync.WaitGroup
	for _, m := range s.cluster.Known().Members() {
		if m.ID == host.memberID && !isAt(m, host.URL) {
			checked = true
			checking.Go(func() { moveErr = host.checkMove(ctx, &m) })
		}
	}
	existing, _, err := s.knownMember(ctx, host)
	checking.Wait()
	if err != nil {
		return nil, err
	}
	id := Identity{
		ID:        existing.ID,
		Name:      nameIn(host.cert),
		Hosts:     slices.Concat(hostsIn(host.cert), missingHosts(host.cert, *existing)),
		notBefore: host.cert.NotBefore,
		validity:  min(k.validity, provisionalValidity),
	}
	switch {
	case !checked:
	case moveErr == nil:
		id.Hosts = host.hosts()
	case validAt(host.cert, now):
		return nil, moveErr
	}
	fresh, err := a.SignMember(host.key, id)
	if err != nil {
		return nil, err
	}
	signed, err := k.signMessage(fresh)
	if err != nil {
		return nil, err
	}
	s.logger.Info("reissued the certificates of a member that had no valid ones",
		"name", existing.Name, "remote-peer-id", existing.ID.String(), "peer-url", host.URL)
	a.Wake()
	return &JoinResponse{Member: existing.ID, Delivery: signed}, nil
}

// referral returns the members that this member knows, provided that the host has the key of a
// valid member certificate. A host that has moved uses the list to find signers that have moved
// too.
func (s *JoinServer) referral(host *joiningHost) []Peer {
	if !host.provesKey() {
		return nil
	}
	trusted, err := s.keyring.files.Read(filepath.Join(TLSDirectory, MembersCAFile))
	if err != nil || verifyChain(host.chain, trusted, time.Now()) != nil {
		return nil
	}
	return PeersOf(s.cluster.Known().Members(), host.memberID, host.Name)
}

// remedyJoin is the advice for a member that cannot recover automatically.
const remedyJoin = `run "echo TOKEN | kvd cluster join -" on that host, which keeps its data (create a token with kvctl cluster invite)`

// reissueByToken issues certificates to a host that has a token and a member's data. The host may
// use any key. Like reissueByKey, it does not require a quorum.
func (s *JoinServer) reissueByToken(ctx context.Context, a *CA, record *TokenRecord, host *joiningHost) (*JoinResponse, error) {
	existing, all, err := s.knownMember(ctx, host)
	if err != nil {
		return nil, err
	}
	k := a.current()
	earlier := record.host(host.Key)
	migrates := k.migrated && isAt(*existing, host.URL) && (earlier != nil || k.step == Migrating)
	switch {
	case earlier != nil && earlier.Member != existing.ID:
		return nil, rejected("this host has already used the token for a member other than %s; "+
			"create a new token with kvctl cluster invite", existing.ID)
	case host.dryRun:
		return &JoinResponse{}, nil
	case migrates:
		err = s.acquireRestartSlot(ctx, host, existing, earlier != nil, a.now())
	case earlier == nil || earlier.URL != host.URL:
		err = host.checkAddress(ctx, existing, all)
	}
	if err != nil {
		return nil, err
	}
	if earlier != nil || !host.provesMembership(k) {
		if err := s.tokens.recordUse(record.ID(), host.JoinedHost.withMember(existing.ID)); err != nil {
			return nil, err
		}
	}
	if earlier == nil {
		s.logger.Info("reissued the certificates of a member that presented a join token",
			"name", host.Name, "remote-peer-id", existing.ID.String(), "peer-url", host.URL, "invitation", record.ID())
	}
	if a.now().Before(record.Expires) {
		return s.issue(a, host, existing, all, 0)
	}
	// The token has expired, so only the key authenticated the host.
	return s.issue(a, host, existing, all, min(k.validity, provisionalValidity))
}

// knownMember looks up the host's member ID in the local membership. It returns that member and the
// list of all members. The local membership may have missed a removal, so knownMember asks the
// other members too.
func (s *JoinServer) knownMember(ctx context.Context, host *joiningHost) (*member.Member, []member.Member, error) {
	known := s.cluster.Known()
	all := known.Members()
	at := slices.IndexFunc(all, func(m member.Member) bool { return m.ID == host.memberID })
	switch {
	case known.Removed(host.memberID) || at >= 0 && removedElsewhere(ctx, host.memberID, all):
		return nil, nil, errRemoved(host.memberID)
	case at < 0:
		return nil, nil, rejected("the host has the data of member %s, which is not in the cluster; "+
			"to add the host as a new member, %s", host.memberID, remedyReset)
	}
	return &all[at], all, nil
}

// remedyReset is the advice for a host that cannot join with its existing data.
const remedyReset = `run "kvd cluster reset" on the host and create a new join token (kvctl cluster invite)`

func errRemoved(id member.ID) error {
	return rejected("this host was member %s, which has been removed from the cluster; "+
		"create a new join token (kvctl cluster invite), and run \"echo TOKEN | kvd cluster join -\" on the host", id)
}

// removedElsewhere reports whether any other member knows that a member was removed. It does not
// authenticate those members, because their certificates may have expired too. This is safe: a
// false response can only cause a certificate to be denied.
func removedElsewhere(ctx context.Context, id member.ID, all []member.Member) bool {
	others := slices.DeleteFunc(slices.Clone(all), func(m member.Member) bool { return m.ID == id })
	return askAny(ctx, others, func(ctx context.Context, _ member.Member, address string) bool {
		conn, err := dial(ctx, address, []string{Protocol}, nil)
		if err != nil {
			return false
		}
		response, err := roundTrip(ctx, conn, &joinRequest{IsRemoved: id})
		return err == nil && response.Removed
	})
}

// askAny calls ask concurrently for all peer addresses of the members, and reports whether a call returns
// true within removalQueryTimeout.
func askAny(ctx context.Context, all []member.Member, ask func(ctx context.Context, m member.Member, address string) bool) bool {
	ctx, cancel := context.WithTimeout(ctx, removalQueryTimeout)
	defer cancel()
	var wg sync.WaitGroup
	var confirmed atomic.Bool
	for _, m := range all {
		for _, address := range addressesOf(m.PeerURLs) {
			wg.Go(func() {
				if ask(ctx, m, address) {
					confirmed.Store(true)
					cancel()
				}
			})
		}
	}
	wg.Wait()
	return confirmed.Load()
}

// provesKey reports whether the host has the private key of the certificate that it has sent. It
// does not verify that certificate.
func (h *joiningHost) provesKey() bool {
	return h.cert != nil && h.channelBound && bytes.Equal(h.cert.RawSubjectPublicKeyInfo, h.rawKey)
}

// provesMembership reports whether the host has the private key of its member's certificate. The
// built-in CA must have issued that certificate, which may have expired. A certificate from an
// external CA does not count, because that CA can sign any name.
func (h *joiningHost) provesMembership(k *keys) bool {
	if !h.provesKey() || h.memberID == 0 || MemberOf(h.cert) != h.memberID {
		return false
	}
	by := k.members.issuerOf(h.cert)
	return by != nil && !by.external
}

// checkAddress is like checkMove, for a host that chooses its name and address. It also rejects a
// name or an address that belongs to another member.
func (h *joiningHost) checkAddress(ctx context.Context, existing *member.Member, all []member.Member) error {
	for _, m := range all {
		if m.ID != existing.ID && (m.Name == h.Name || isAt(m, h.URL)) {
			return rejected("member %s, named %s at %s, conflicts with this host, which has the data of member %s; "+
				"check --name and --address", m.ID, m.Name, strings.Join(m.PeerURLs, ","), existing.ID)
		}
	}
	return h.checkMove(ctx, existing)
}

// stillRunning is part of the reason for rejecting a copy of a running member. Recovery matches this
// text across versions, so it must not change.
const stillRunning = " is still running at "

// checkMove verifies that the host is reachable at the address that it claims, and that its member is
// not still running at another address. Another member may be registered at the claimed address,
// because hosts can swap addresses.
func (h *joiningHost) checkMove(ctx context.Context, existing *member.Member) error {
	if !isAt(*existing, h.URL) && runsAt(ctx, existing.ID, existing.PeerURLs) {
		return rejected("member %s"+stillRunning+"%s, but this host (%s) has the same member's data; "+
			"if this host is a copy, %s; if you moved the member, stop it at the old address and restart it here",
			existing.ID, strings.Join(existing.PeerURLs, ","), h.URL, remedyReset)
	}
	return h.checkReachable(ctx)
}

// runsAt reports whether a server at one of the URLs presents a certificate with the given member
// ID.
func runsAt(ctx context.Context, id member.ID, urls []string) bool {
	return slices.ContainsFunc(addressesOf(urls), func(address string) bool {
		cert, err := certificateAt(ctx, address)
		return err == nil && MemberOf(cert) == id
	})
}

// certificateAt returns the certificate that a server presents, without verifying it.
func certificateAt(ctx context.Context, address string) (*x509.Certificate, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := dial(ctx, address, nil, nil)
	if err != nil {
		return nil, err
	}
	defer conn.Close() //nolint:errcheck // nothing was said
	return conn.ConnectionState().PeerCertificates[0], nil
}

// checkReachable connects back to the host's peer address and requires the host's key there. This
// prevents the use of a token for an unreachable address or for the address of another host.
func (h *joiningHost) checkReachable(ctx context.Context) error {
	address := net.JoinHostPort(h.host, h.port)
	cert, err := certificateAt(ctx, address)
	switch {
	case err != nil:
		return rejected("the member at %v cannot reach this host at %s (%v); members connect to each other, "+
			"so check --address and the firewall for port %s", h.localAddr, address, err, h.port)
	case !bytes.Equal(cert.RawSubjectPublicKeyInfo, h.rawKey):
		return rejected("a different server is listening at %s; check --address and where it routes to; "+
			"if that server is a member whose key is lost, stop it first", address)
	}
	return nil
}

// isAt reports whether a member has the given https peer URL or its http equivalent.
func isAt(m member.Member, url string) bool {
	return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return withTLS(u) == url })
}
