package api

import (
	"cmp"
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
)

// Membership implements replace.Changer for a running member. It makes the checks of the Cluster
// service, except for permissions.
type Membership struct{ cluster *cluster }

// Membership returns the server's Membership.
func (s *Server) Membership() Membership { return Membership{s.cluster} }

// Change removes a member, or adds one. Only autopilot's plans promote a member, through replace.Fenced.
func (m Membership) Change(ctx context.Context, c member.Change) error {
	if c.Type == raftpb.ConfChangeRemoveNode {
		_, err := m.cluster.memberRemove(ctx, &pb.MemberRemoveRequest{ID: uint64(c.ID)}, nil)
		return err
	}
	urls, err := parsePeerURLs(c.Member.PeerURLs)
	if err != nil {
		return err
	}
	id := cmp.Or(c.ID, member.AddedID(urls, time.Now()))
	_, err = m.cluster.add(ctx, member.Member{ID: id, PeerURLs: urls, Learner: c.Member.Learner})
	return err
}

// Propose commits a command.
func (m Membership) Propose(ctx context.Context, r *state.Request) error {
	_, err := m.cluster.member.Propose(ctx, r, nil)
	return err
}

// LearnerLimit returns the number of learners that the cluster will accept once the given member
// has been removed. If spares count toward that limit, the note says why.
func (m Membership) LearnerLimit(ctx context.Context, leaving member.ID) (limit int, note string) {
	members := slices.Clone(m.cluster.member.View().Members.Members())
	members = slices.DeleteFunc(members, func(other member.Member) bool { return other.ID == leaving })
	// Asking the other members is slow if one is down, and does not matter for the first learner.
	if len(member.Voters(members)) == len(members) {
		return min(m.cluster.o.Proposals.MaxLearners, 1), ""
	}
	spares, note := m.cluster.autopilot.Spares(ctx, leaving)
	return m.cluster.learnerLimit(ctx, members).max + spares, note
}
