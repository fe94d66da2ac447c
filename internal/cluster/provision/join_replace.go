package provision

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/autorejoin"
	"kvd/internal/cluster/survey"
	"kvd/internal/pki"
	"kvd/internal/replica/bootstrap"
	"kvd/internal/replica/peer"
	"kvd/internal/replica/peer/address"
	"kvd/internal/state/member"
	"kvd/internal/storage/offline"
	"kvd/internal/storage/wal"
)

// exitedUnusable is the reason for replacing a member that the service has given up on.
const exitedUnusable = "the member found its data corrupt or diverged"

// errClone rejects a join with data that the member would reject.
var errClone = errors.New("this host's data was found to be a copy of another host's, so its member cannot join; " +
	"if the original has been stopped for good and this host has its latest data, delete member/kvd/" + address.CloneFile +
	` in the data directory, restart the member and repeat this command; otherwise run "kvd cluster reset" first`)

// replacement is the part of a join that clears the way for a new member. It sets aside local data
// that the cluster cannot use, and has the cluster remove a dead member with this host's name.
type replacement struct {
	*pki.Preview
	reason string // why the local data is set aside; empty if there is none
	// discardsData is true if the data that is set aside belongs to a member, which may still be in use.
	discardsData bool
	key          []byte // the private key to keep, because it has already used the token; nil for a new key
}

func (j *join) newReplacement(ctx context.Context, p *pki.Preview, sameCA bool) *replacement {
	reason := j.whyUnusable(ctx, p, sameCA)
	return &replacement{Preview: p, reason: reason, discardsData: reason != "" && j.hasData()}
}

// preview asks the cluster what would happen if this host joined as a new member. It returns nil if
// the cluster does not say.
func (j *join) preview(ctx context.Context) (*pki.Preview, error) {
	if j.request.token.Addresses == nil || j.options.Address == "" {
		return nil, nil
	}
	p, err := j.request.preview(ctx, !j.hasData() && j.data.damage == nil && !j.lacksWAL())
	if isRejection(err) && j.hasData() {
		// The token may still admit the local member, so its data must be checked all the same.
		j.newMemberErr = err
		return j.request.preview(ctx, true)
	}
	return p, err
}

func isUnlisted(p *pki.Preview) bool {
	return p.MemberState == pki.MemberUnknown || p.MemberState == pki.MemberRemoved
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

// whyUnusable returns the reason why this host cannot join with its data. It returns "" if there is no
// data, if the data is usable, or if it may belong to another cluster that is still in use. sameCA
// reports whether the host trusts the token's CA.
func (j *join) whyUnusable(ctx context.Context, p *pki.Preview, sameCA bool) string {
	switch {
	case j.data.damage != nil && (sameCA || p.Replaces != 0):
		return "its WAL is unreadable"
	case j.lacksWAL() && sameCA:
		return "its WAL is missing"
	case !j.hasData():
		return ""
	case p.MemberState == pki.MemberCorrupt:
		return "it has a CORRUPT alarm"
	case p.MemberState == pki.MemberActive && j.wasRecoveredSeparately(ctx, p):
		return "it was recovered as a separate cluster, whose writes are not copied"
	case p.MemberState == pki.MemberActive && j.hasMoved() && j.hasEmptyWAL():
		return "its address changed before it had received the cluster's data"
	case p.MemberState == pki.MemberActive:
		return j.whyDamaged(ctx)
	case !j.isSuperseded(ctx, p, sameCA):
		return ""
	case p.MemberState == pki.MemberRemoved && sameCA:
		return fmt.Sprintf("member %s has been removed from the cluster", j.data.member)
	}
	return "it belongs to the cluster from before a recovery or restore"
}

// hasEmptyWAL reports whether the local member has received nothing from its cluster. It then cannot publish a
// new address, and the leader keeps sending the data to the old one.
func (j *join) hasEmptyWAL() bool {
	end, err := logEnd(j.data.layout.Paths())
	return err == nil && end.Index == 0
}

// wasRecoveredSeparately reports whether the local member, which the token's cluster still lists, has
// removed the other members of that cluster.
func (j *join) wasRecoveredSeparately(ctx context.Context, p *pki.Preview) bool {
	known := j.knownMembers(ctx)
	return len(p.Cluster) > 2 && (len(known) == 1 || j.isSeparateCluster(known, j.data.member))
}

// isSeparateCluster reports whether the member list of the local member, self, and the member list of the
// token's cluster cannot belong to one cluster.
func (j *join) isSeparateCluster(known []member.Member, self member.ID) bool {
	return len(known) > 0 && len(survey.MembersOf(j.listed).Without(self)) > 0 && !member.ShareOther(known, j.listed, self)
}

// hasVoteToReclaim reports whether this host takes the place of a voter. A promoted spare still has
// spare = true in its configuration, so that option alone does not mean that it should join as a spare.
func (j *join) hasVoteToReclaim(ctx context.Context, p *pki.Preview) bool {
	if p.Replaces != 0 || p.Vacancy {
		return p.ReplacesVoter || p.Vacancy
	}
	return p.Members != nil && lostVoteInRecovery(j.knownMembers(ctx), j.data.member, p.Members)
}

// whyDamaged returns what is wrong with the data of a stopped member, or "" if it finds nothing.
func (j *join) whyDamaged(ctx context.Context) string {
	switch {
	// A connection alone does not show that the member runs, because the socket units accept
	// connections even while the member fails at every start.
	case j.member.isRunning() && (j.options.NoStart || j.service.state(ctx) != "activating"):
		return ""
	case j.options.mode == modeRejoin:
		return "the member is to be replaced"
	case j.needsReplacement(ctx):
		return exitedUnusable
	}
	report, err := offline.CheckMember(ctx, j.data.layout, offline.Options{Timeout: startAttempt})
	if err != nil {
		return "" // The member's start reports the cause.
	}
	for _, f := range report.Findings {
		if f.Severity == offline.SeverityError {
			return fmt.Sprintf("it is damaged (%s: %s)", f.Where, f.Problem)
		}
	}
	return ""
}

// isSuperseded reports whether the token's cluster has taken the place of the cluster that the
// local data belongs to. That is certain if the token comes from one of the old members. Otherwise
// the two clusters must be related, and the old one must have lost its quorum.
func (j *join) isSuperseded(ctx context.Context, p *pki.Preview, sameCA bool) bool {
	known := j.knownMembers(ctx)
	if slices.ContainsFunc(known, j.createdToken) {
		return true
	}
	wasRemoved := p.MemberState == pki.MemberRemoved && len(known) != 1
	if isRelated := sameCA || wasRemoved; !isRelated {
		return false
	}
	if j.member.isRunning() {
		_, _, err := j.member.members(clientv3.WithRequireLeader(ctx))
		return err != nil
	}
	mayRun := survey.MembersOf(known).Without(j.data.member).Where(func(m survey.Member) bool {
		moved := slices.ContainsFunc(p.Cluster, func(listed pki.Peer) bool { return member.SameURLs(listed.PeerURLs, m.PeerURLs) })
		return !moved && survey.Accepts(ctx, m.PeerURLs...)
	}).IDs()
	// This member would count if it were started.
	counts := func(m member.Member) bool { return m.ID == j.data.member || slices.Contains(mayRun, m.ID) }
	return len(mayRun) == 0 || !member.FormQuorum(known, counts)
}

// checkOldCluster returns an error if r would take the local member out of another cluster that is
// still in use.
func (j *join) checkOldCluster(ctx context.Context, r *replacement) error {
	isListed := r.MemberState == pki.MemberActive || r.MemberState == pki.MemberCorrupt
	if !r.discardsData || isListed {
		return nil
	}
	id, err := wal.IdentityOf(j.data.layout.Paths().Log)
	if err != nil {
		return err
	}
	var next []member.Member
	for _, p := range r.Cluster {
		next = append(next, member.Member{PeerURLs: p.PeerURLs})
	}
	local := localState{
		id: member.ID(id.Member), cluster: member.ClusterID(id.Cluster),
		members: j.knownMembers(ctx), running: j.member.isRunning(),
	}
	return j.checkMayLeave(ctx, local, next)
}

// createdToken reports whether m is another member whose address is in the token.
func (j *join) createdToken(m member.Member) bool {
	return m.ID != j.data.member && slices.ContainsFunc(m.PeerURLs, func(text string) bool {
		u, err := url.Parse(text)
		return err == nil && slices.Contains(j.request.token.Addresses, u.Host)
	})
}

// planReplacement plans to carry out the replacement r and then to join as a new member.
func (j *join) planReplacement(r *replacement) []error {
	switch {
	case r.Obstacle != "":
		return []error{fmt.Errorf("nothing was changed, because this host cannot join as a new member: %s", r.Obstacle)}
	case r.ReplacesVoter && j.options.Spare:
		return []error{fmt.Errorf("nothing was changed: %s at %s is a voter, and the cluster would lose that vote if a spare replaced it; "+
			"omit --spare to take its place, or choose a different --name", j.options.Name, strings.Join(r.ReplacesAt, ", "))}
	case r.reason != "" && j.options.NoStart && j.member.isRunning():
		return []error{fmt.Errorf("this host's data must be moved aside, because %s; stop the member and run this command again", r.reason)}
	}
	j.replacement = r
	j.request.replaces = r.Replaces
	j.data.member = 0
	if !j.configured() || j.hasMoved() {
		return j.planNew()
	}
	j.request.peerURL = withTLS(j.config.Advertise.Peer)[0]
	return j.planSettings(j.options.roleSettings())
}

// confirmReplacement shows the plan and asks for confirmation.
func (j *join) confirmReplacement(ctx context.Context) error {
	j.showReplacement()
	if j.options.Ask {
		j.showChanges()
	}
	if err := j.Confirm(); err != nil {
		return err
	}
	return j.checkOldCluster(ctx, j.replacement) // Its quorum may have returned during the prompt.
}

func (j *join) showReplacement() {
	r := j.replacement
	j.Printf("To join this host as a new member, this command will:")
	if r.reason != "" {
		if !j.options.NoStart {
			j.Printf("  - stop the service %s and its socket units", j.service.unit)
		}
		j.Printf("  - move the member's data and certificates aside to %s…, because %s",
			filepath.Join(j.data.path, bootstrap.AsidePrefix), r.reason)
	}
	if r.Replaces != 0 {
		j.Printf("  - remove the old member %s (%s at %s) from the cluster", r.Replaces, j.options.Name, strings.Join(r.ReplacesAt, ", "))
	}
	j.Printf("  - add this host, which fetches the data from the other members")
}

// clearData stops the member and sets its data aside, if the replacement requires that.
func (j *join) clearData(ctx context.Context) error {
	if j.replacement == nil || j.replacement.reason == "" {
		return nil
	}
	if !j.options.NoStart {
		if err := j.service.stopWithSockets(ctx); err != nil {
			return err
		}
	}
	if err := j.setAside(j.data.certificates()...); err != nil || j.replacement.key == nil {
		return err
	}
	return j.data.writeTLS(pki.KeyFile, j.replacement.key)
}

// orReplace wraps resume, an action that joins with the local data. If the member then exits
// because it must be replaced, the returned action replaces it. Some damage, such as a disk that
// was rolled back, shows only once the member has valid certificates and hears from the leader.
func (j *join) orReplace(resume action) action {
	return func(ctx context.Context) error {
		err := resume(ctx)
		if err == nil || !j.needsReplacement(ctx) {
			return err
		}
		j.Printf("The member did not stay up: %s.", exitedUnusable)
		r := &replacement{reason: exitedUnusable}
		r.Preview, err = j.request.preview(ctx, true)
		if r.Preview == nil {
			return withRepeatHint(errors.Join(errors.New(exitedUnusable), err))
		}
		r.key, err = j.data.read(pki.TLSDirectory, pki.KeyFile)
		if err != nil {
			return err
		}
		j.config.oldAddress = "" // A move is complete by now.
		if err := errors.Join(j.planReplacement(r)...); err != nil {
			return err
		}
		return j.run(ctx)
	}
}

// needsReplacement reports whether the member has found that it must be replaced. It has then exited, or, with
// auto-rejoin, waits for its replacement.
func (j *join) needsReplacement(ctx context.Context) bool {
	if j.config.Healing.AutoRejoin && autorejoin.HasRejectedData(j.data.path) {
		return true
	}
	return !j.options.NoStart && j.service.needsReplacement(ctx)
}

// awaitServing waits until the member serves a linearizable read. It fails when the member has given up.
func (j *join) awaitServing(ctx context.Context) error {
	for !j.needsReplacement(ctx) {
		if _, _, err := j.member.members(ctx); err == nil || clock.Sleep(ctx, joinPollInterval) != nil {
			return err
		}
	}
	return errors.New(exitedUnusable)
}
