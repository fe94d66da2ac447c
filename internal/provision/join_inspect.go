package provision

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/pemfile"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/client/apiclient"
	"kvd/internal/cluster/hoststate"
	"kvd/internal/cluster/survey"
	"kvd/internal/pki"
	"kvd/internal/replica/peer"
	"kvd/internal/replica/peer/address"
	"kvd/internal/state/member"
)

// joinFacts is what a join has observed.
type joinFacts struct {
	host       hoststate.Facts
	preview    *pki.Preview // nil if the cluster has sent none
	previewErr error
	// newMemberErr is why the token admits no new member. It is set only if the host has data.
	newMemberErr error
	leaveErr     error  // why the local member must stay in the cluster of its data
	defect       string // what is wrong with the data; empty if nothing was found

	hasCertificates bool // the host has certificates from a built-in CA
	lacksCA         bool // the host needs the token's CA, and does not trust it
	hasForeignCA    bool // both of the above
	isRunning       bool
	isInteractive   bool
}

// observe asks the token's cluster about this host, and examines the local data.
func (j *join) observe(ctx context.Context) error {
	trusted, err := j.data.read(pki.TLSDirectory, pki.MembersCAFile)
	if err != nil {
		return err
	}
	f := &j.facts
	sameCA := j.request.token.MatchesCA(trusted)
	f.hasCertificates = trusted != nil
	// A malformed token has no addresses. It is reported separately, and must not count as a CA mismatch.
	f.lacksCA = !sameCA && j.usesBuiltinCA() && j.request.token.Addresses != nil
	f.hasForeignCA = f.hasCertificates && f.lacksCA
	f.isInteractive = j.Interactive()
	f.preview, f.previewErr = j.preview(ctx)
	f.isRunning = j.member.isRunning()
	var known []member.Member
	if j.hasData() || j.config.Healing.Spare {
		known = j.knownMembers(ctx)
	}
	f.host = hoststate.Facts{
		HasPast:        j.hasData() || j.data.damage != nil || (j.lacksWAL() && sameCA),
		IsCopy:         j.isClone(),
		IsSingleMember: len(known) == 1 && known[0].ID == j.data.member,
	}
	if sameCA {
		f.host.Identity = hoststate.Same
	}
	p := f.preview
	if p == nil {
		if j.hasFailed {
			return withRepeatHint(errors.Join(errors.New(exitedUnusable), f.previewErr))
		}
		return nil
	}
	j.listed = p.Members
	j.unlisted = isUnlisted(p)
	if !j.spare && j.config.Healing.Spare {
		j.spare = !voteClaim{
			replaces: p.Replaces != 0, replacesVoter: p.ReplacesVoter || p.Vacancy, isAwaited: p.Vacancy, isSpare: true,
			self: j.data.member, stored: known, current: p.Members,
		}.holds()
	}
	f.host.Listing = j.listing(p, known)
	f.defect = j.findDefect(ctx, p)
	if j.hasData() && j.unlisted {
		j.observeOldCluster(ctx, known)
	}
	return nil
}

// preview asks the cluster what would happen if this host joined as a new member. It returns nil if
// the cluster does not say.
func (j *join) preview(ctx context.Context) (*pki.Preview, error) {
	if j.request.token.Addresses == nil || j.options.Address == "" {
		return nil, nil
	}
	isEmpty := !j.hasData() && j.data.damage == nil && !j.lacksWAL()
	p, err := j.request.preview(ctx, isEmpty || j.hasFailed)
	if isRejection(err) && j.hasData() {
		// The token may still admit the local member, so its data must be checked all the same.
		j.facts.newMemberErr = err
		return j.request.preview(ctx, true)
	}
	return p, err
}

// listing returns what the token's cluster says about this host. known is the local member list.
func (j *join) listing(p *pki.Preview, known []member.Member) hoststate.Listing {
	switch {
	case !j.hasData():
		return hoststate.ListedIf(p.Replaces != 0)
	case p.MemberState == pki.MemberRemoved:
		return hoststate.Removed
	case isUnlisted(p):
		return hoststate.Unlisted
	case len(p.Cluster) > 2 && (len(known) == 1 || j.isSeparateCluster(known, j.data.member)):
		return hoststate.Separated
	}
	return hoststate.Listed
}

// findDefect returns why no member could run with this host's data, or "".
func (j *join) findDefect(ctx context.Context, p *pki.Preview) string {
	switch {
	case !j.facts.host.HasPast:
		return ""
	case j.data.damage != nil:
		return "its WAL is unreadable"
	case !j.hasData():
		return "its WAL is missing"
	case p.MemberState == pki.MemberCorrupt:
		return "it has a CORRUPT alarm"
	case j.facts.host.Listing != hoststate.Listed:
		return ""
	case j.hasFailed:
		return exitedUnusable
	case j.hasMoved() && j.hasEmptyWAL():
		return "its address changed before it had received the cluster's data"
	}
	return j.whyDamaged(ctx)
}

// observeOldCluster examines the cluster of a local member that the token's cluster does not list.
// The queries can be slow, so it omits those that cannot change the host's state.
func (j *join) observeOldCluster(ctx context.Context, known []member.Member) {
	f := &j.facts
	var next []member.Member
	for _, p := range f.preview.Cluster {
		next = append(next, member.Member{PeerURLs: p.PeerURLs})
	}
	f.host.SharesHost = slices.ContainsFunc(known, j.createdToken)
	switch state := hoststate.Of(f.host); {
	case state == hoststate.Unknown:
		f.host.Continues = f.preview.Restored || j.hasRemovedAny(ctx, known) || j.hasKeptClientsCA(ctx, known) ||
			j.probe(ctx, next).Any(wasRestored)
	case state == hoststate.Former && !f.host.SharesHost:
		f.host.IsInUse = j.mayHaveQuorum(ctx, known, next)
	}
	if hoststate.Of(f.host) != hoststate.Foreign {
		local := localState{id: j.data.member, cluster: j.data.cluster, members: known, running: f.isRunning}
		f.leaveErr = j.checkMayLeave(ctx, local, next)
	}
}

func wasRestored(m survey.Member) bool { return m.Report.History.Restored() }

// hasRemovedAny reports whether the token's cluster records one of the members as removed. It cannot
// know the local member if that joined after the snapshot was taken, or after the survivor had failed.
func (j *join) hasRemovedAny(ctx context.Context, members []member.Member) bool {
	return slices.ContainsFunc(members, func(m member.Member) bool {
		client := *j.request.client
		client.Member = m.ID
		client.Certificate = nil
		p, _ := client.Preview(ctx) // nil on error
		return p != nil && p.MemberState == pki.MemberRemoved
	})
}

// hasKeptClientsCA reports whether the token's host accepts this host's client certificate from the
// built-in CA. A cluster that was restored without the CA keys has a new CA, but still trusts the old
// one for clients.
func (j *join) hasKeptClientsCA(ctx context.Context, known []member.Member) bool {
	cert, err := pemfile.ReadKeyPair(j.data.tlsPath(pki.ClientFile), j.data.tlsPath(pki.KeyFile))
	if err != nil {
		return false
	}
	if j.listed != nil {
		known = j.listed
	}
	return slices.ContainsFunc(known, func(m member.Member) bool {
		return j.createdToken(m) && slices.ContainsFunc(m.ClientURLs, func(at string) bool { return acceptsCertificate(ctx, at, cert) })
	})
}

// acceptsCertificate reports whether the member at a client URL asks for a certificate, and accepts cert.
func acceptsCertificate(ctx context.Context, at string, cert tls.Certificate) bool {
	u, err := url.Parse(at)
	if err != nil {
		return false
	}
	u.Scheme = "https" // A migrated member advertises http, and serves both.
	wasAsked := false
	present := func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		wasAsked = true
		return &cert, nil
	}
	return statusAt(ctx, u.JoinPath("version").String(), apiclient.RequestTimeout, present) != 0 && wasAsked
}

// mayHaveQuorum reports whether the cluster of the local data may still work. next holds the members of
// the token's cluster.
func (j *join) mayHaveQuorum(ctx context.Context, known, next []member.Member) bool {
	if j.facts.isRunning {
		_, _, err := j.member.members(clientv3.WithRequireLeader(ctx))
		return err == nil
	}
	mayRun := survey.MembersOf(known).Without(j.data.member).Where(func(m survey.Member) bool {
		moved := slices.ContainsFunc(next, func(listed member.Member) bool { return member.SameURLs(listed.PeerURLs, m.PeerURLs) })
		return !moved && survey.Accepts(ctx, m.PeerURLs...)
	}).IDs()
	// This member would count if it were started.
	counts := func(m member.Member) bool { return m.ID == j.data.member || slices.Contains(mayRun, m.ID) }
	return len(mayRun) > 0 && member.FormQuorum(known, counts)
}

// createdToken reports whether m is another member whose address is in the token.
func (j *join) createdToken(m member.Member) bool {
	return m.ID != j.data.member && slices.ContainsFunc(m.PeerURLs, func(text string) bool {
		return slices.Contains(j.request.token.Addresses, parseURL(text).Host)
	})
}

// lacksWAL reports whether a member that has run before has its database, but no WAL.
func (j *join) lacksWAL() bool {
	return !j.hasData() && j.data.has("member", "snap", "db") && !j.data.has(bootstrap.RejoinFile)
}

// isClone reports whether the local member has stored the verdict that its data is a copy.
func (j *join) isClone() bool {
	var record peer.CloneRecord
	text, err := j.data.read("member", "kvd", address.CloneFile)
	return err == nil && json.Unmarshal(text, &record) == nil && record.Member == j.data.member
}

// hasEmptyWAL reports whether the local member has received nothing from its cluster. It then cannot publish a
// new address, and the leader keeps sending the data to the old one.
func (j *join) hasEmptyWAL() bool {
	end, err := logEnd(j.data.layout.Paths())
	return err == nil && end.Index == 0
}

// isSeparateCluster reports whether the member list of the local member, self, and the member list of the
// token's cluster cannot belong to one cluster.
func (j *join) isSeparateCluster(known []member.Member, self member.ID) bool {
	return len(known) > 0 && len(survey.MembersOf(j.listed).Without(self)) > 0 && !member.ShareOther(known, j.listed, self)
}

// whyDamaged returns what is wrong with the data of a stopped member, or "" if it finds nothing.
func (j *join) whyDamaged(ctx context.Context) string {
	switch {
	// A connection alone does not show that the member runs, because the socket units accept
	// connections even while the member fails at every start.
	case j.member.isRunning() && j.supervisor.state(ctx) != "activating":
		return ""
	case j.options.mode == modeRejoin:
		return "the member is to be replaced"
	case j.needsReplacement(ctx):
		return exitedUnusable
	}
	return j.checkData(ctx)
}

// checkData reads all of the member's data, unless the command has just done so. It returns the first damage, or "".
func (j *join) checkData(ctx context.Context) string {
	damage, isChecked := j.checked[j.data.member]
	if isChecked {
		return damage
	}
	report, err := offline.CheckMember(ctx, j.data.layout, offline.Options{Timeout: startAttempt})
	if err != nil {
		return "" // The member's start reports the cause.
	}
	for _, f := range report.Findings {
		if f.Severity == offline.SeverityError {
			damage = fmt.Sprintf("it is damaged (%s: %s)", f.Where, f.Problem)
			break
		}
	}
	j.checked[j.data.member] = damage
	return damage
}

func isUnlisted(p *pki.Preview) bool {
	return p.MemberState == pki.MemberUnknown || p.MemberState == pki.MemberRemoved
}
