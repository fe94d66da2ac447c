package pki

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
)

// MemberState is the cluster's view of the member whose data a joining host has.
type MemberState string

// The states of a member.
const (
	MemberActive  MemberState = "member"
	MemberCorrupt MemberState = "corrupt" // a member that a CORRUPT alarm applies to
	MemberRemoved MemberState = "removed"
	MemberUnknown MemberState = "unknown" // the host has no data, or the data of another cluster
)

// Preview describes what would happen if a host joined as a new member, without its present data.
type Preview struct {
	MemberState MemberState `json:"standing"`
	Cluster     []Peer      `json:"cluster"`
	// Replaces is the member with the host's name, which the cluster would remove first, or 0.
	Replaces   member.ID `json:"replaces,omitempty"`
	ReplacesAt []string  `json:"replaces-at,omitempty"` // that member's peer URLs
	// ReplacesVoter is true if that member is a voter, or was to become one.
	ReplacesVoter bool `json:"replaces-voter,omitempty"`
	// Vacancy is true if a voter with the host's name has been removed in order to be replaced.
	Vacancy bool `json:"vacancy,omitempty"`
	// Members is the member list.
	Members []member.Member `json:"members,omitempty"`
	// Restored is true if the cluster began with the data of a snapshot or backup.
	Restored bool `json:"restored,omitempty"`
	// Settings is the same as JoinResponse.Settings. It is nil, and not empty, if the server does not tell them in advance.
	Settings map[string]string `json:"settings"`
	// Obstacle is the reason why the host cannot join as a new member, with the remedy.
	Obstacle string `json:"obstacle,omitempty"`
}

// Preview asks what would happen if this host joined as a new member. It changes nothing. The
// result is nil if the server does not support previews.
func (c *JoinClient) Preview(ctx context.Context) (*Preview, error) {
	response, err := c.send(ctx, sendPreview)
	if err != nil {
		return nil, err
	}
	return response.Preview, nil
}

// preview responds to JoinClient.Preview. It uses the local membership, so that it does not delay a
// host that only needs certificates while there is no quorum.
func (s *JoinServer) preview(ctx context.Context, k *keys, record *TokenRecord, host *joiningHost, now time.Time) *Preview {
	c := s.cluster.View()
	all := c.Members.Membership()
	p := &Preview{
		MemberState: memberStateOf(host.memberID, c),
		Cluster:     PeersOf(all, 0, ""),
		Members:     all,
		Restored:    s.Restored,
		Settings:    s.cluster.Settings(),
		Vacancy:     c.Vacancy().Awaits(host.Name),
	}
	var old survey.Member
	if m := host.replacedMember(all, record.host(host.Key)); m != nil {
		old, _ = c.Members.Find(m.ID)
	}
	// A host stops its own member before it asks for the removal.
	isOwn := old.ID != 0 && old.ID == host.memberID && isAt(old.Member, host.URL)
	var err error
	switch {
	case isOwn && old.ID == c.Self:
		err = errors.New("the token was created by the member that is to be replaced; " +
			"run kvctl cluster invite on another signer (kvctl status lists the signers)")
	case old.ID != 0 && !isOwn && (old.IsUp() || runsAt(ctx, old.ID, old.PeerURLs)):
		err = errRunning(old.Member)
	case k.step == Migrating:
		err = errMigrating
	default:
		p.Replaces = old.ID
		p.ReplacesAt = old.PeerURLs
		p.ReplacesVoter = old.ID != 0 && c.WantsVote(old)
		err = host.checkReplacement(s.cluster.Known(), record, old.ID, now)
	}
	if err == nil {
		c.Confirmed = c.Members.FormQuorum(survey.Member.IsUp)
		_, obstacle := replace.Plan(c, replace.Request{Old: old.ID, Stop: replace.BeforeRemoval})
		// The join itself waits for the other obstacles to pass.
		if obstacle != nil && (obstacle.Cause == replace.NoQuorum || obstacle.Cause == replace.Unsafe) {
			err = obstacle
		}
	}
	if err != nil {
		p.Obstacle = err.Error()
	}
	return p
}

func memberStateOf(id member.ID, c survey.Cluster) MemberState {
	_, isListed := c.Members.Find(id)
	switch {
	case slices.Contains(c.Removed, id):
		return MemberRemoved
	case !isListed:
		return MemberUnknown
	case slices.Contains(c.Corrupt, id) || slices.Contains(c.Corrupt, 0):
		return MemberCorrupt
	}
	return MemberActive
}

// replacedMember returns the member that the host would replace, or nil. That is the member with the
// host's name, or an unstarted member at its URL that the host did not add with this token.
func (h *joiningHost) replacedMember(all []member.Member, earlier *JoinedHost) *member.Member {
	at := slices.IndexFunc(all, func(m member.Member) bool {
		return m.Name == h.Name || !m.Started() && earlier == nil && isAt(m, h.URL)
	})
	if at < 0 {
		return nil
	}
	return &all[at]
}

// checkReplacement returns an error if the host could not join even after the given member is
// removed. An ID of 0 means that no member is removed.
func (h *joiningHost) checkReplacement(known Membership, record *TokenRecord, old member.ID, now time.Time) error {
	earlier := record.host(h.Key)
	switch {
	case earlier == nil:
		if err := record.checkUsable(now, known); err != nil {
			return err
		}
	case earlier.Member != 0 && earlier.Member != old:
		return errRemoved(earlier.Member)
	case !now.Before(record.Expires):
		return record.errExpired()
	}
	for _, m := range known.Members() {
		if m.ID != old && (m.ID == h.memberID || m.Name == h.Name || isAt(m, h.URL)) {
			return rejected("member %s, named %s at %s, conflicts with this host, named %s at %s; "+
				"check --name and --address, or run kvctl member remove %[1]s",
				m.ID, m.Name, strings.Join(m.PeerURLs, ","), h.Name, h.URL)
		}
	}
	return nil
}

func errRunning(m member.Member) error {
	return rejected("a member named %s already exists and is running at %s; choose a different --name, "+
		"or stop that member first", m.Name, strings.Join(m.PeerURLs, ","))
}

// admit adds a host as a learner, in place of the member old, whose ID may be 0.
func (s *JoinServer) admit(ctx context.Context, record *TokenRecord, host *joiningHost, old member.Member, now time.Time) error {
	if err := host.checkReplacement(s.cluster.Known(), record, old.ID, now); err != nil {
		return err
	}
	if old.ID != 0 && runsAt(ctx, old.ID, old.PeerURLs) {
		return errRunning(old)
	}
	if err := host.checkReachable(ctx); err != nil {
		return err
	}
	r := replace.Request{Old: old.ID, New: member.Member{PeerURLs: []string{host.URL}, Learner: true}}
	r.MaxLearners, r.LimitNote = s.cluster.LearnerLimit(ctx, old.ID)
	steps, obstacle := replace.Plan(s.cluster.Confirm(ctx), r)
	if obstacle != nil {
		return obstacle
	}
	// Record the use of the token first, so that the host can retry after a failure. If the replaced
	// member requested the token, its removal invalidates the token for hosts that have not used it yet.
	if err := s.tokens.recordUse(record.ID(), host.JoinedHost); err != nil {
		return err
	}
	return replace.Execute(ctx, s.cluster, steps, func(step replace.Step) {
		switch step.Kind {
		case replace.Remove:
			s.logger.Info("removed a member that a joining host replaces",
				"name", host.Name, "remote-peer-id", old.ID.String(), "invitation", record.ID())
		case replace.Add:
			s.logger.Info("added a joining host to the cluster",
				"name", host.Name, "peer-url", host.URL, "invitation", record.ID())
		default:
		}
	})
}
