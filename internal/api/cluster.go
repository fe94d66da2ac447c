package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/transport/rpc"
)

// cluster implements the Cluster service, which lists and changes the membership.
type cluster struct {
	core
	open  *openCalls
	authn *authenticator
	peers Peers

	autopilot  Autopilot
	unwritable func(context.Context) []member.ID // see Dependencies.Unwritable
	dismissal  func(member.ID) func()            // see Dependencies.Dismissal
}

func (cl *cluster) register(d *dispatcher) {
	unary(d, rpc.MemberList, decodeProto[pb.MemberListRequest], cl.memberList)
	unary(d, rpc.MemberAdd, decodeProto[pb.MemberAddRequest], cl.memberAdd, checkMemberAdd)
	unary(d, rpc.MemberRemove, decodeProto[pb.MemberRemoveRequest], cl.memberRemove)
	unary(d, rpc.MemberUpdate, decodeProto[pb.MemberUpdateRequest], cl.memberUpdate)
	unary(d, rpc.MemberPromote, decodeProto[pb.MemberPromoteRequest], cl.memberPromote)
}

// clusterHeader returns the response header of this service, which carries no revision.
func (cl *cluster) clusterHeader(v *state.View) *pb.ResponseHeader {
	h := cl.protoHeader(v)
	h.Revision = 0
	return h
}

// memberList lists the members. The dispatcher runs the read barrier of a linearizable request.
func (cl *cluster) memberList(context.Context, *pb.MemberListRequest, []byte) (any, error) {
	v := cl.member.View()
	return &pb.MemberListResponse{Header: cl.clusterHeader(v), Members: memberMessages(v.Members.Members())}, nil
}

func checkMemberAdd(r *pb.MemberAddRequest) error {
	if _, err := parsePeerURLs(r.PeerURLs); err != nil {
		return errBadURLs
	}
	return nil
}

func (cl *cluster) memberAdd(ctx context.Context, r *pb.MemberAddRequest, _ []byte) (any, error) {
	urls, err := parsePeerURLs(r.PeerURLs)
	if err != nil {
		return nil, errBadURLs
	}
	slices.Sort(urls)
	return cl.add(ctx, member.Member{ID: member.AddedID(urls, time.Now()), PeerURLs: urls, Learner: r.IsLearner})
}

// add adds a member and returns the response to a MemberAdd request.
func (cl *cluster) add(ctx context.Context, m member.Member) (_ any, err error) {
	if cl.o.Strict {
		if err := cl.member.View().Members.MayAdd(m.Learner, cl.connections(ctx, 0)); err != nil {
			return nil, cl.logRejection(err)
		}
	}
	c := member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Member: m}
	if m.Learner {
		c.Type = raftpb.ConfChangeAddLearnerNode
		c.MaxLearners, err = cl.checkLearner(ctx, c)
		if err != nil {
			return nil, err
		}
	}
	v, err := cl.change(ctx, c)
	if err != nil {
		return nil, err
	}
	return &pb.MemberAddResponse{
		Header:  cl.clusterHeader(v),
		Member:  &pb.Member{ID: uint64(m.ID), PeerURLs: m.PeerURLs, IsLearner: m.Learner},
		Members: memberMessages(v.Members.Members()),
	}, nil
}

func (cl *cluster) dismissalOf(id member.ID) func() {
	if cl.dismissal == nil {
		return nil
	}
	return cl.dismissal(id)
}

func (cl *cluster) memberRemove(ctx context.Context, r *pb.MemberRemoveRequest, _ []byte) (any, error) {
	id := member.ID(r.ID)
	if dismiss := cl.dismissalOf(id); dismiss != nil {
		if err := confirmCaller(ctx); err != nil {
			return nil, err
		}
		dismiss()
		v := cl.member.View()
		return &pb.MemberRemoveResponse{Header: cl.clusterHeader(v), Members: memberMessages(v.Members.Members())}, nil
	}
	if cl.o.Strict {
		if err := cl.member.View().Members.MayRemove(id, cl.connections(ctx, id)); err != nil {
			return nil, cl.logRejection(err)
		}
		if id != cl.memberID { // The check counted this member as healthy, so verify that it is not lagging.
			if err := cl.member.Barrier(ctx); err != nil {
				return nil, err
			}
		}
	}
	v, err := cl.change(ctx, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id})
	if err != nil {
		return nil, err
	}
	if err := cl.awaitLastVoter(ctx, v.Members); err != nil {
		return nil, err
	}
	return &pb.MemberRemoveResponse{Header: cl.clusterHeader(v), Members: memberMessages(v.Members.Members())}, nil
}

// errUpdateOfLearner protects etcd before 3.5.31 and 3.6.12. Those versions list an updated learner
// as a voter and then ignore its promotion, so the members' Raft configurations would differ.
var errUpdateOfLearner = status.Error(codes.FailedPrecondition,
	"a learner's peer URLs cannot be changed while the cluster version is 3.5 or 3.6; remove the learner and add it again")

// memberUpdate changes a member's peer URLs. It rejects invalid URLs: etcd accepts them, but other
// etcd members crash when they read them.
func (cl *cluster) memberUpdate(ctx context.Context, r *pb.MemberUpdateRequest, _ []byte) (any, error) {
	urls, err := parsePeerURLs(r.PeerURLs)
	if err != nil {
		return nil, errBadURLs
	}
	id := member.ID(r.ID)
	members := cl.member.View().Members
	if m, _ := members.Member(id); m.Learner && members.ClusterVersion().Held() {
		return nil, errUpdateOfLearner
	}
	v, err := cl.change(ctx, member.Change{
		Type: raftpb.ConfChangeUpdateNode, ID: id, Member: member.Member{ID: id, PeerURLs: urls},
	})
	if err != nil {
		return nil, err
	}
	return &pb.MemberUpdateResponse{Header: cl.clusterHeader(v), Members: memberMessages(v.Members.Members())}, nil
}

// change applies a membership change and returns a view that includes it.
func (cl *cluster) change(ctx context.Context, c member.Change) (*state.View, error) {
	switch err := confirmCaller(ctx); {
	case errors.Is(err, replica.ErrTimeout):
		return nil, context.DeadlineExceeded // This is how Member.Change fails without quorum.
	case err != nil:
		return nil, err
	}
	if err := cl.member.Change(ctx, c); err != nil {
		return nil, err
	}
	cl.logger.Info("cluster membership changed", "change", c.Type.String(), "member", c.ID.String())
	return cl.member.View(), nil
}

// logRejection logs why a membership change was rejected, because the client receives only a
// generic error. It returns err.
func (cl *cluster) logRejection(err error) error {
	cl.logger.Warn("rejected a membership change", "error", err)
	return err
}

// connections reports which other members this member is connected to. A member that cannot write
// does not contribute to quorum, so it counts as disconnected. This rule does not apply to the
// member that is being removed, if any. Counting that member as disconnected would let its removal
// skip the check that enough other members are connected.
func (cl *cluster) connections(ctx context.Context, leaving member.ID) member.Connections {
	var unwritable []member.ID
	if cl.unwritable != nil {
		unwritable = cl.unwritable(ctx)
	}
	return member.Connections{Self: cl.memberID, Now: time.Now(), ActiveSince: func(id member.ID) time.Time {
		if id != leaving && slices.Contains(unwritable, id) {
			return time.Time{}
		}
		return cl.peers.ActiveSince(id)
	}}
}

func memberMessages(members []member.Member) (out []*pb.Member) {
	for _, m := range members {
		out = append(out, &pb.Member{
			ID: uint64(m.ID), Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs, IsLearner: m.Learner,
		})
	}
	return out
}

// parsePeerURLs validates a member's peer URLs and returns them in etcd's normal form, in the given
// order. At least one URL is required.
func parsePeerURLs(texts []string) ([]string, error) {
	if len(texts) == 0 {
		return nil, fmt.Errorf("no peer URLs given")
	}
	urls := make([]string, len(texts))
	for i, text := range texts {
		u, err := url.Parse(strings.TrimSpace(text))
		if err != nil {
			return nil, fmt.Errorf("peer URL: %w", err)
		}
		switch u.Scheme {
		case "http", "https":
			if _, _, err := net.SplitHostPort(u.Host); err != nil {
				return nil, fmt.Errorf("peer URL %q: %w", text, err)
			}
			if u.Path != "" {
				return nil, fmt.Errorf("peer URL %q: must not have a path", text)
			}
		case "unix", "unixs":
		default:
			return nil, fmt.Errorf("peer URL %q: the scheme must be http, https, unix or unixs", text)
		}
		urls[i] = u.String()
	}
	return urls, nil
}

// removalPoll is the interval at which the remaining voter is polled.
const removalPoll = 10 * time.Millisecond

// awaitLastVoter waits until the only remaining voter has applied this member's removal. It returns
// immediately if this member is not removed in v, or if several voters remain.
//
// The operator may shut this host down as soon as the removal is acknowledged. If the last voter
// then restarted without knowing about the removal, it could never win an election.
func (cl *cluster) awaitLastVoter(ctx context.Context, v member.View) error {
	voters := member.Voters(v.Members())
	if !v.Removed(cl.memberID) || len(voters) != 1 {
		return nil
	}
	bounded, cancel := context.WithTimeout(ctx, cl.o.RequestTimeout)
	defer cancel()
	expired := clock.Backoff{Delay: removalPoll}.Retry(bounded, func(time.Duration) (bool, error) {
		removed, err := cl.peers.HasRemoved(bounded, voters[0].PeerURLs, cl.memberID)
		return err != nil || !removed, nil
	})
	if expired != nil {
		return timeoutError(ctx, true)
	}
	return nil
}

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
