package api

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

func TestLearnerLimitIsCheckedBeforeProposing(t *testing.T) {
	t.Parallel()
	reporting := func(n int) *member.Report { return &member.Report{Cluster: 0xc1, MaxLearners: &n} }
	for name, c := range map[string]struct {
		own                  int
		other                *member.Report // nil: it does not respond
		learner              bool           // whether the other member is a learner
		accepted, entryLimit int
	}{
		"equal":                 {own: 2, other: reporting(2), accepted: 2, entryLimit: 2},
		"lower here":            {own: 2, other: reporting(3), accepted: 2, entryLimit: 2},
		"lower there":           {own: 3, other: reporting(2), accepted: 2, entryLimit: 2},
		"none here":             {own: -1, other: reporting(2)},
		"none there":            {own: 2, other: reporting(0)},
		"voter down":            {own: 3, accepted: 1, entryLimit: 1},
		"another cluster there": {own: 3, other: &member.Report{Cluster: 0xc2, MaxLearners: new(3)}, accepted: 1, entryLimit: 1},
		"etcd voter":            {own: 3, other: &member.Report{Cluster: 0xc1}, accepted: 1},
		"etcd learner":          {own: 3, other: &member.Report{Cluster: 0xc1}, learner: true},
		"learner down":          {own: 3, learner: true, accepted: 2, entryLimit: 3},
	} {
		t.Run(name, func(t *testing.T) {
			s, peers := newFakeMember(t), &fakePeers{reports: map[string]member.Report{}}
			s.add(member.Member{ID: 9, Name: "other", PeerURLs: []string{"http://other:1"}, Learner: c.learner})
			if c.other != nil {
				peers.reports["http://other:1"] = *c.other
			}
			s.peers, s.changes = peers, nil
			server := s.services(s, Options{Proposals: ProposalLimits{MaxLearners: c.own}}, slog.New(slog.DiscardHandler))
			for i := range 4 {
				err := addLearner(t, server, fmt.Sprintf("http://l%d:1", i))
				if (err == nil) != (i < c.accepted) {
					t.Errorf("learner %d: %v", i+1, err)
				}
			}
			if len(s.changes) != c.accepted {
				t.Errorf("%d changes were proposed, want %d", len(s.changes), c.accepted)
			}
			for _, change := range s.changes {
				if change.MaxLearners != c.entryLimit {
					t.Errorf("the entry has the limit %d, want %d", change.MaxLearners, c.entryLimit)
				}
			}
		})
	}
}

// racingMember commits another member's addition of a learner just before each change.
type racingMember struct{ *fakeMember }

func (r racingMember) Change(ctx context.Context, c member.Change) error {
	rival := c
	rival.ID, rival.Member.PeerURLs = c.ID+1, []string{"http://rival:1"}
	return errors.Join(r.fakeMember.Change(ctx, rival), r.fakeMember.Change(ctx, c))
}

func TestRacingAdditionsOfLearnersKeepTheLimit(t *testing.T) {
	t.Parallel()
	for limit, want := range map[int]error{1: member.ErrTooManyLearners, 2: nil} {
		s := newFakeMember(t)
		server := s.services(racingMember{s}, Options{Proposals: ProposalLimits{MaxLearners: limit}}, slog.New(slog.DiscardHandler))
		_, err := server.cluster.memberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://a:1"}, IsLearner: true}, nil)
		if learners := s.View().Members.ConfState().Learners; !errors.Is(err, want) || len(learners) != limit {
			t.Errorf("with a limit of %d: %v, and the learners are %v", limit, err, learners)
		}
	}
}

func TestProposerChoosesTheMinimumLeaseTTL(t *testing.T) {
	t.Parallel()
	for _, minTTL := range []int64{1, 8} { // The state machine's own minimum is 2.
		leases := pb.NewLeaseClient(serve(t, newFakeMember(t), Options{Proposals: ProposalLimits{MinLeaseTTL: minTTL}}))
		if got := testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 1}))(t); got.TTL != minTTL {
			t.Errorf("the TTL is %d, want %d", got.TTL, minTTL)
		}
	}
}

func TestClusterVersion35AllowsOneLearner(t *testing.T) {
	s := newFakeMember(t)
	testkit.Value(s.Propose(t.Context(), &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.5.0"}}, nil))(t)
	server := s.services(s, Options{Proposals: ProposalLimits{MaxLearners: 3}}, slog.New(slog.DiscardHandler))
	testkit.Must(t, addLearner(t, server, "http://l1:1"))
	if err := addLearner(t, server, "http://l2:1"); err == nil {
		t.Error("a second learner was added")
	}
}

func TestAHeldVersionRejectsWhatOlderEtcdCannotHandle(t *testing.T) {
	s := newFakeMember(t)
	testkit.Value(s.Propose(t.Context(), &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: "3.6.0"}}, nil))(t)
	conn := serve(t, s, Options{})
	cluster := pb.NewClusterClient(conn)
	added := testkit.Value(cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://l1:1"}, IsLearner: true}))(t)

	_, err := cluster.MemberUpdate(t.Context(), &pb.MemberUpdateRequest{ID: added.Member.ID, PeerURLs: []string{"http://l1:2"}})
	expectError(t, err, codes.FailedPrecondition, status.Convert(errUpdateOfLearner).Message())
	testkit.Value(cluster.MemberUpdate(t.Context(), &pb.MemberUpdateRequest{ID: fakeMemberID, PeerURLs: []string{"http://solo:2"}}))(t)

	_, err = pb.NewMaintenanceClient(conn).Downgrade(t.Context(), &pb.DowngradeRequest{Action: pb.DowngradeRequest_ENABLE, Version: "3.5"})
	expectError(t, err, codes.InvalidArgument, "etcdserver: invalid downgrade target version")
}

func addLearner(t *testing.T, server *Server, url string) error {
	learner := member.Member{PeerURLs: []string{url}, Learner: true}
	return server.Membership().Change(t.Context(), member.Change{Type: raftpb.ConfChangeAddLearnerNode, Member: learner})
}
