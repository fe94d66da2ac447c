package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"kvd/internal/credential"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// fakePeers simulates the other members, with responses that the test sets.
type fakePeers struct {
	active map[member.ID]time.Time
	// answer returns the leader's response to any request: a TTL or an error.
	answer func(urls []string) (int64, error)
	asked  atomic.Int64
	// reports has the report at each peer URL that responds.
	reports map[string]member.Report
}

func (p *fakePeers) Report(_ context.Context, url string) (member.Report, error) {
	report, ok := p.reports[url]
	if !ok {
		return report, context.DeadlineExceeded
	}
	return report, nil
}

func (p *fakePeers) ActiveSince(id member.ID) time.Time { return p.active[id] }

func (p *fakePeers) HasRemoved(_ context.Context, urls []string, _ member.ID) (bool, error) {
	removed, err := p.responseFor(urls)
	return removed != 0, err
}

func (p *fakePeers) responseFor(urls []string) (int64, error) {
	p.asked.Add(1)
	return p.answer(urls)
}

func (p *fakePeers) Promote(_ context.Context, urls []string, id member.ID, _ string) ([]member.Member, error) {
	_, err := p.responseFor(urls)
	return []member.Member{{ID: id, PeerURLs: urls}}, err
}

func (p *fakePeers) Renew(_ context.Context, urls []string, _ lease.ID) (int64, error) {
	return p.responseFor(urls)
}

func (*fakePeers) ObserveLease(context.Context, member.Member, lease.ID) (lease.Observation, error) {
	return lease.Observation{}, nil
}

func (p *fakePeers) TimeToLive(_ context.Context, urls []string, id lease.ID, _ bool) (*pb.LeaseTimeToLiveResponse, error) {
	ttl, err := p.responseFor(urls)
	if err != nil {
		return nil, err
	}
	return &pb.LeaseTimeToLiveResponse{Header: &pb.ResponseHeader{}, ID: int64(id), TTL: ttl, GrantedTTL: 100, Keys: [][]byte{[]byte("k")}}, nil
}

// alwaysRespond returns the same response for every request.
func alwaysRespond(ttl int64, err error) func([]string) (int64, error) {
	return func([]string) (int64, error) { return ttl, err }
}

func TestMemberAddUpdateRemove(t *testing.T) {
	s := newFakeMember(t)
	cluster := pb.NewClusterClient(serve(t, s, Options{Strict: true}))
	before := time.Now()
	added := testkit.Value(cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{" http://b:2", "http://a:1"}}))(t)
	after := time.Now()
	urls := []string{"http://a:1", "http://b:2"}
	if h := added.Header; h.Revision != 0 || h.ClusterId != 0xc1 || h.MemberId != fakeMemberID || h.RaftTerm != 2 {
		t.Errorf("the header is %v", h)
	}
	if m := added.Member; !slices.Equal(m.PeerURLs, urls) || m.Name != "" || m.IsLearner {
		t.Errorf("added is %v", m)
	}
	id := added.Member.ID
	of := before // The ID depends on the second in which the member was added.
	for member.ID(id) != member.AddedID(urls, of) && of.Before(after.Add(time.Second)) {
		of = of.Add(time.Second)
	}
	if member.ID(id) != member.AddedID(urls, of) {
		t.Errorf("the ID is %x", id)
	}
	if len(added.Members) != 2 || !proto.Equal(added.Members[slices.IndexFunc(added.Members, func(m *pb.Member) bool { return m.ID == id })], added.Member) {
		t.Errorf("the members are %v", added.Members)
	}
	updated := testkit.Value(cluster.MemberUpdate(t.Context(), &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{"https://d:4", "unix://c:3"}}))(t)
	list := testkit.Value(cluster.MemberList(t.Context(), &pb.MemberListRequest{Linearizable: true}))(t)
	for _, members := range [][]*pb.Member{updated.Members, list.Members} {
		if m := members[slices.IndexFunc(members, func(m *pb.Member) bool { return m.ID == id })]; !slices.Equal(m.PeerURLs, []string{"https://d:4", "unix://c:3"}) {
			t.Errorf("after the update there is %v", m)
		}
	}
	removed := testkit.Value(cluster.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: id}))(t)
	if len(removed.Members) != 1 || removed.Members[0].ID != fakeMemberID || removed.Header.Revision != 0 || updated.Header.Revision != 0 {
		t.Errorf("remove answers %v", removed)
	}
	_, err := cluster.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: id})
	expectError(t, err, codes.NotFound, "etcdserver: member not found")
	_, err = cluster.MemberUpdate(t.Context(), &pb.MemberUpdateRequest{ID: 99, PeerURLs: urls})
	expectError(t, err, codes.NotFound, "etcdserver: member not found")
	_, err = cluster.MemberUpdate(t.Context(), &pb.MemberUpdateRequest{ID: fakeMemberID, PeerURLs: []string{"http://127.0.0.1:1"}})
	if err != nil {
		t.Errorf("an update to the same: %v", err)
	}
	_, err = cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://x:1", "http://127.0.0.1:1"}})
	expectError(t, err, codes.FailedPrecondition, "etcdserver: Peer URLs already exists")
}

func TestLearnerAddPromote(t *testing.T) {
	t.Parallel()
	s := newFakeMember(t)
	cluster := pb.NewClusterClient(serve(t, s, Options{Strict: true}))
	added := testkit.Value(cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://a:1"}, IsLearner: true}))(t)
	id := added.Member.ID
	if !added.Member.IsLearner || s.changes[0].Type != raftpb.ConfChangeAddLearnerNode {
		t.Errorf("added is %v by %v", added.Member, s.changes[0])
	}
	_, err := cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://b:1"}, IsLearner: true})
	expectError(t, err, codes.FailedPrecondition, "etcdserver: too many learner members in cluster")

	promote := func(id uint64) (*pb.MemberPromoteResponse, error) {
		return cluster.MemberPromote(t.Context(), &pb.MemberPromoteRequest{ID: id})
	}
	s.matches = map[member.ID]uint64{fakeMemberID: 100, member.ID(id): 89}
	_, err = promote(id)
	expectError(t, err, codes.FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader")
	_, err = promote(99)
	expectError(t, err, codes.NotFound, "etcdserver: member not found")
	s.matches[member.ID(id)] = 90
	promoted := testkit.Value(promote(id))(t)
	if len(promoted.Members) != 2 || promoted.Members[0].IsLearner || promoted.Members[1].IsLearner || promoted.Header.Revision != 0 {
		t.Errorf("promote answers %v", promoted)
	}
	_, err = promote(fakeMemberID)
	expectError(t, err, codes.FailedPrecondition, "etcdserver: can only promote a learner member")
	s.lag.Store(1)
	_, err = promote(id)
	expectError(t, err, codes.Unavailable, "etcdserver: request timed out, waiting for the applied index took too long")
}

func TestPromotionWaitsForALaggingLeader(t *testing.T) {
	t.Parallel()
	s := newFakeMember(t)
	cluster := pb.NewClusterClient(serve(t, s, Options{Strict: true, RequestTimeout: time.Minute}))
	id := testkit.Value(cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://a:1"}, IsLearner: true}))(t).Member.ID
	s.matches = map[member.ID]uint64{fakeMemberID: 100, member.ID(id): 100}
	s.lag.Store(1)
	caughtUp := make(chan struct{})
	defer func() { <-caughtUp }()
	time.AfterFunc(1500*time.Millisecond, func() {
		defer close(caughtUp)
		s.lag.Store(0)
		testkit.Value(s.Propose(t.Context(), &state.Request{Put: &pb.PutRequest{Key: []byte("k")}}, nil))(t)
	})
	testkit.Value(cluster.MemberPromote(t.Context(), &pb.MemberPromoteRequest{ID: id}))(t)
}

func TestMemberAddRejectsInvalidPeerURLs(t *testing.T) {
	s := newFakeMember(t)
	s.join("a", "b")
	s.peers = &fakePeers{}
	cluster := pb.NewClusterClient(serve(t, s, Options{Strict: true}))
	for _, urls := range [][]string{
		nil,
		{""},
		{"notaurl"},
		{"http://host"},
		{"http://host:1/"},
		{"http://host:1/path"},
		{"host:1"},
		{"ftp://host:1"},
		{"http://good:1", "http://[::1"},
		{"http://a:b"},
		{"://"},
	} {
		// The change is rejected before the cluster's health, which is bad, is checked.
		_, err := cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: urls})
		expectError(t, err, codes.InvalidArgument, "etcdserver: given member URLs are invalid")
		_, err = cluster.MemberUpdate(t.Context(), &pb.MemberUpdateRequest{ID: uint64(idOf("a")), PeerURLs: urls})
		expectError(t, err, codes.InvalidArgument, "etcdserver: given member URLs are invalid")
	}
	if len(s.changes) > 0 {
		t.Errorf("proposed were %v", s.changes)
	}
}

func TestStrictChangesPreserveQuorum(t *testing.T) {
	for _, strict := range []bool{true, false} {
		s := newFakeMember(t)
		s.join("a", "b")
		s.peers = &fakePeers{active: map[member.ID]time.Time{idOf("a"): time.Now().Add(-time.Minute)}} // b is down
		cluster := pb.NewClusterClient(serve(t, s, Options{Strict: strict}))
		_, err := cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://c:1"}})
		if strict {
			expectError(t, err, codes.Unavailable, "etcdserver: unhealthy cluster")
			_, err = cluster.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: uint64(idOf("a"))})
			expectError(t, err, codes.Unavailable, "etcdserver: unhealthy cluster")
		} else if err != nil {
			t.Errorf("without strictness: %v", err)
		}
		// Learners do not count for the quorum.
		testkit.Value(cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://l:1"}, IsLearner: true}))(t)
		testkit.Value(cluster.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: uint64(idOf("b"))}))(t)
	}
}

func TestStrictChangesCountStartedMembers(t *testing.T) {
	s := newFakeMember(t)
	s.peers = &fakePeers{}
	s.add(member.Member{ID: idOf("a"), PeerURLs: []string{"http://a:1"}})
	s.add(member.Member{ID: idOf("l"), PeerURLs: []string{"http://l:1"}, Learner: true})
	cluster := pb.NewClusterClient(serve(t, s, Options{Strict: true}))
	const text = "etcdserver: re-configuration failed due to not enough started members"
	_, err := cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://b:1"}})
	expectError(t, err, codes.Unknown, text)
	_, err = cluster.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: fakeMemberID})
	expectError(t, err, codes.Unknown, text)
	s.add(member.Member{ID: idOf("b"), PeerURLs: []string{"http://b:1"}})
	s.matches = map[member.ID]uint64{fakeMemberID: 10, idOf("l"): 10}
	_, err = cluster.MemberPromote(t.Context(), &pb.MemberPromoteRequest{ID: uint64(idOf("l"))})
	expectError(t, err, codes.Unknown, text)
}

func TestMemberChangeReturnsErrors(t *testing.T) {
	s := newFakeMember(t)
	cluster := pb.NewClusterClient(serve(t, s, Options{}))
	s.refuse = replica.ErrTimeoutConnection
	_, err := cluster.MemberAdd(t.Context(), &pb.MemberAddRequest{PeerURLs: []string{"http://a:1"}})
	expectError(t, err, codes.Unavailable, "etcdserver: request timed out, possibly due to connection lost")
	s.refuse = replica.ErrTooManyRequests
	_, err = cluster.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: fakeMemberID + 1})
	expectError(t, err, codes.Unknown, "etcdserver: too many requests")
}

// serveFollower serves a follower whose leader responds as given.
func serveFollower(t *testing.T, o Options, answer func([]string) (int64, error)) (*fakeMember, *fakePeers, *Server, pb.ClusterClient, pb.LeaseClient) {
	t.Helper()
	s := newFakeMember(t)
	s.join("a")
	s.leader.Store(uint64(idOf("a")))
	peers := &fakePeers{answer: answer}
	s.peers = peers
	conn, a := serving(t, s, o)
	return s, peers, a, pb.NewClusterClient(conn), pb.NewLeaseClient(conn)
}

func TestFollowerForwardsToLeader(t *testing.T) {
	s, _, _, cluster, leases := serveFollower(t, Options{}, func(urls []string) (int64, error) {
		if !slices.Equal(urls, []string{"http://a:1"}) {
			t.Errorf("asked at %q", urls)
		}
		return 42, nil
	})
	left := testkit.Value(leases.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true}))(t)
	want := &pb.LeaseTimeToLiveResponse{
		Header: &pb.ResponseHeader{ClusterId: 0xc1, MemberId: fakeMemberID, Revision: 1, RaftTerm: 2},
		ID:     7, TTL: 42, GrantedTTL: 100, Keys: [][]byte{[]byte("k")},
	}
	if !proto.Equal(left, want) {
		t.Errorf("time to live answers %v, want %v", left, want)
	}
	if m := renew(t, leases, 7); m.TTL != 0 {
		t.Errorf("a lease that has ended here, though not at a lagging leader, is renewed: %v", m)
	}
	testkit.Value(s.Propose(t.Context(), &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 42}}, nil))(t)
	if m := renew(t, leases, 7); m.ID != 7 || m.TTL != 42 || m.Header.MemberId != fakeMemberID {
		t.Errorf("renew answers %v", m)
	}
	promoted := testkit.Value(cluster.MemberPromote(t.Context(), &pb.MemberPromoteRequest{ID: 9}))(t)
	if promoted.Header.MemberId != fakeMemberID || promoted.Header.Revision != 0 || len(promoted.Members) != 1 || promoted.Members[0].ID != 9 {
		t.Errorf("promote answers %v", promoted)
	}
}

// strictPeers simulates a leader that authorizes promotion requests.
type strictPeers struct {
	*fakePeers
	verify func(ctx context.Context, token string) (caller, error)
}

func (s *strictPeers) Promote(ctx context.Context, urls []string, id member.ID, token string) ([]member.Member, error) {
	if c, err := s.verify(ctx, token); err != nil || c.name != "root" {
		return nil, fmt.Errorf("refused to %q: %w", c.name, err)
	}
	return s.fakePeers.Promote(ctx, urls, id, token)
}

func TestPromoteThroughFollowerWithCertificate(t *testing.T) {
	s := newFakeMember(t)
	s.join("a")
	s.leader.Store(uint64(idOf("a")))
	leader := &strictPeers{fakePeers: &fakePeers{answer: alwaysRespond(0, nil)}}
	s.peers = leader
	conn, a := serving(t, s, Options{RequestTimeout: time.Minute})
	leader.verify = a.authn.verify
	enableAuth(t, conn)
	root := withCaller(t.Context(), caller{name: "root", known: true})
	if _, err := a.cluster.memberPromote(root, &pb.MemberPromoteRequest{ID: 9}, nil); err != nil {
		t.Error(err)
	}
}

// If root has only a certificate, the follower cannot log in as root. It must then sign a token or
// fail immediately.
func TestPromoteThroughFollowerWithoutPassword(t *testing.T) {
	secret := filepath.Join(t.TempDir(), "secret")
	testkit.Must(t, os.WriteFile(secret, []byte("secret"), 0o600))
	signer := testkit.Value(credential.NewJWT(credential.JWTSpec{Method: "HS256", PrivateKey: secret, TTL: time.Minute}, nil))(t)
	for _, tokens := range []Tokens{{JWT: signer}, {Simple: credential.NewSimple(0, nil)}, {}} {
		s := newFakeMember(t)
		s.tokens = tokens
		s.join("a")
		s.leader.Store(uint64(idOf("a")))
		leader := &strictPeers{fakePeers: &fakePeers{answer: alwaysRespond(0, nil)}}
		s.peers = leader
		conn, a := serving(t, s, Options{})
		leader.verify = a.authn.verify
		ctx, users := t.Context(), pb.NewAuthClient(conn)
		testkit.Value(users.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}}))(t)
		testkit.Value(users.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))(t)
		testkit.Value(users.AuthEnable(ctx, &pb.AuthEnableRequest{}))(t)
		want := errNoToken
		if tokens.JWT != nil {
			want = nil
		}
		root := withCaller(ctx, caller{name: "root", known: true})
		if _, err := a.cluster.memberPromote(root, &pb.MemberPromoteRequest{ID: 9}, nil); !errors.Is(err, want) {
			t.Errorf("with %+v: %v", tokens, err)
		}
	}
}

// renew sends one renewal and returns the response.
func renew(t *testing.T, leases pb.LeaseClient, id int64) *pb.LeaseKeepAliveResponse {
	t.Helper()
	stream := testkit.Value(leases.LeaseKeepAlive(t.Context()))(t)
	testkit.Must(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	return testkit.Value(stream.Recv())(t)
}

func TestForwardDoesNotRetryFinalErrors(t *testing.T) {
	var answer atomic.Pointer[error]
	_, peers, _, cluster, leases := serveFollower(t, Options{RequestTimeout: time.Minute}, func([]string) (int64, error) { return 0, *answer.Load() })
	for _, c := range []struct {
		err  error
		code codes.Code
		text string
	}{
		{peer.ErrNotReady, codes.FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader"},
		{member.ErrNotFound, codes.NotFound, "etcdserver: member not found"},
		{member.ErrNotLearner, codes.FailedPrecondition, "etcdserver: can only promote a learner member"},
	} {
		answer.Store(&c.err)
		_, err := cluster.MemberPromote(t.Context(), &pb.MemberPromoteRequest{ID: 9})
		expectError(t, err, c.code, c.text)
	}
	answer.Store(&lease.ErrNotFound)
	left := testkit.Value(leases.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7}))(t)
	if left.ID != 7 || left.TTL != -1 || left.GrantedTTL != 0 || left.Header.MemberId != fakeMemberID {
		t.Errorf("time to live of no lease answers %v", left)
	}
	if m := renew(t, leases, 7); m.ID != 7 || m.TTL != 0 {
		t.Errorf("renew of no lease answers %v", m)
	}
	if n := peers.asked.Load(); n != 5 {
		t.Errorf("asked %d times, want 5", n)
	}
}

func TestForwardRetriesUntilTheLeaderResponds(t *testing.T) {
	var tries atomic.Int64
	_, _, _, _, leases := serveFollower(t, Options{RequestTimeout: time.Minute}, func([]string) (int64, error) {
		if tries.Add(1) < 3 {
			return 0, peer.ErrBehind
		}
		return 42, nil
	})
	testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 42}))(t)
	began := time.Now()
	if m := renew(t, leases, 7); m.TTL != 42 {
		t.Errorf("renew answers %v", m)
	}
	if took := time.Since(began); tries.Load() != 3 || took < 2*forwardPause {
		t.Errorf("asked %d times in %v", tries.Load(), took)
	}
}

func TestForwardTimesOut(t *testing.T) {
	t.Parallel()
	s, _, _, cluster, leases := serveFollower(t, Options{RequestTimeout: 60 * time.Millisecond}, alwaysRespond(0, errors.New("connection refused")))
	try := func(code codes.Code, text string) {
		t.Helper()
		_, err := cluster.MemberPromote(t.Context(), &pb.MemberPromoteRequest{ID: 9})
		expectError(t, err, code, text)
		_, err = leases.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7})
		expectError(t, err, code, text)
		stream := testkit.Value(leases.LeaseKeepAlive(t.Context()))(t)
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: 7}); err != nil && !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
		_, err = stream.Recv()
		expectError(t, err, code, text)
	}
	try(codes.Unavailable, "etcdserver: request timed out")
	s.leader.Store(0)
	try(codes.Unavailable, "etcdserver: no leader")
	s.leader.Store(99) // an unknown member
	try(codes.Unavailable, "etcdserver: no leader")
}

func TestForwardServesLocallyAfterElection(t *testing.T) {
	s, peers, _, _, leases := serveFollower(t, Options{RequestTimeout: time.Minute}, nil)
	peers.answer = func([]string) (int64, error) {
		s.leader.Store(fakeMemberID)
		return 0, errors.New("not a primary lessor")
	}
	testkit.Value(leases.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 50}))(t)
	if m := renew(t, leases, 7); m.TTL != 50 {
		t.Errorf("renew answers %v", m)
	}
}

func TestOwnRemovalIsAcknowledgedOnceTheLastVoterHasAppliedIt(t *testing.T) {
	for _, applies := range []bool{true, false} {
		var asked atomic.Int64
		timeout := time.Minute
		if !applies {
			timeout = 50 * time.Millisecond
		}
		_, _, _, cluster, _ := serveFollower(t, Options{RequestTimeout: timeout}, func([]string) (int64, error) {
			if asked.Add(1) < 3 || !applies {
				return 0, nil
			}
			return 1, nil
		})
		_, err := cluster.MemberRemove(t.Context(), &pb.MemberRemoveRequest{ID: fakeMemberID})
		if !applies {
			expectError(t, err, codes.Unavailable, "etcdserver: request timed out")
		} else if err != nil || asked.Load() != 3 {
			t.Errorf("after %d requests to the last voter: %v", asked.Load(), err)
		}
	}
}

func TestStopEndsForwardedCalls(t *testing.T) {
	asked := make(chan struct{}, 100)
	_, _, a, _, leases := serveFollower(t, Options{RequestTimeout: time.Hour, Grace: time.Hour}, func([]string) (int64, error) {
		asked <- struct{}{}
		return 0, errors.New("connection refused")
	})
	ended := make(chan error)
	go func() {
		_, err := leases.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7})
		ended <- err
	}()
	<-asked
	a.open.EndAll(errStopped)
	expectError(t, <-ended, codes.Unavailable, "etcdserver: server stopped")
}

func TestForwardedRequestsReturnPeerErrors(t *testing.T) {
	t.Parallel()
	s := newFakeMember(t)
	s.add(member.Member{ID: idOf("l"), PeerURLs: []string{"http://l:1"}, Learner: true})
	s.add(member.Member{ID: idOf("r"), PeerURLs: []string{"http://r:1"}})
	testkit.Must(t, s.Change(t.Context(), member.Change{Type: raftpb.ConfChangeRemoveNode, ID: idOf("r")}))
	_, a := serving(t, s, Options{})
	if _, err := s.Propose(t.Context(), &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 50}}, nil); err != nil {
		t.Fatal(err)
	}
	if ttl, err := a.RenewLocal(t.Context(), 7); ttl != 50 || err != nil {
		t.Errorf("renew: %d, %v", ttl, err)
	}
	if _, err := a.RenewLocal(t.Context(), 8); !errors.Is(err, lease.ErrNotFound) {
		t.Errorf("renew: %v", err)
	}
	left, err := a.TimeToLiveLocal(t.Context(), 7, true)
	if err != nil || left.TTL < 40 || left.GrantedTTL != 50 || left.Header != nil {
		t.Errorf("time to live: %v, %v", left, err)
	}
	if _, err := a.TimeToLiveLocal(t.Context(), 8, true); !errors.Is(err, lease.ErrNotFound) {
		t.Errorf("time to live: %v", err)
	}
	s.matches = map[member.ID]uint64{fakeMemberID: 10, idOf("l"): 5, idOf("r"): 10}
	if _, err := a.PromoteLocal(t.Context(), idOf("l")); !errors.Is(err, peer.ErrNotReady) {
		t.Errorf("promote: %v", err)
	}
	if _, err := a.PromoteLocal(t.Context(), idOf("r")); !errors.Is(err, member.ErrNotFound) {
		t.Errorf("promote one that was removed: %v", err)
	}
	s.matches[idOf("l")] = 10
	if members, err := a.PromoteLocal(t.Context(), idOf("l")); err != nil || len(members) != 2 {
		t.Errorf("promote: %v, %v", members, err)
	}
	if _, err := a.PromoteLocal(t.Context(), fakeMemberID); !errors.Is(err, member.ErrNotLearner) {
		t.Errorf("promote a voter: %v", err)
	}
	s.lag.Store(1)
	if ttl, err := a.RenewLocal(t.Context(), 7); ttl != 50 || err != nil {
		t.Errorf("renew, behind: %d, %v", ttl, err)
	}
	s.lag.Store(0)
	s.leader.Store(uint64(idOf("l")))
	_, promote := a.PromoteLocal(t.Context(), idOf("l"))
	_, renew := a.RenewLocal(t.Context(), 7)
	_, ask := a.TimeToLiveLocal(t.Context(), 7, false)
	for i, err := range []error{promote, renew, ask} {
		if !errors.Is(err, peer.ErrNotLeader) {
			t.Errorf("%d: a follower answers %v", i, err)
		}
	}
}
