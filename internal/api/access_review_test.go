package api

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// openCall sends one request and returns a function that reads the next response.
func openCall(ctx context.Context, t *testing.T, conn *grpc.ClientConn, method string, request proto.Message) (receive func() error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(ctx, testkit.Timeout)
	t.Cleanup(cancel)
	stream := testkit.Value(conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method))(t)
	testkit.Must(t, stream.SendMsg(request))
	if rpc.MethodOf(method).Kind != rpc.BidiStream {
		testkit.Must(t, stream.CloseSend())
	}
	return func() error { return stream.RecvMsg(&emptypb.Empty{}) }
}

func TestIdleCallsEndWhenTheirUserLosesPermission(t *testing.T) {
	name := &pb.RangeRequest{Key: []byte("a")} // The first field of a lock request is the name.
	for _, c := range []struct {
		method     string
		request    proto.Message
		deleteUser bool
	}{
		{rpc.Observe, name, false},
		{rpc.Observe, name, true},
		{rpc.Lock, name, false},
		{rpc.Campaign, name, true},
		{rpc.LeaseKeepAlive, &pb.LeaseKeepAliveRequest{ID: 1}, true},
	} {
		u := serveUsers(t, Options{Election: 10 * time.Millisecond})
		testkit.Must(t, openCall(u.root, t, u.conn, rpc.Lock, name)())
		receive := openCall(u.ann, t, u.conn, c.method, c.request)
		if rpc.MethodOf(c.method).Kind == rpc.Unary {
			testkit.Eventually(t, "a waiter", func() bool { return u.member.hub.Watchers() > 0 })
		} else {
			testkit.Must(t, receive())
		}
		if c.deleteUser {
			testkit.Value(u.users.UserDelete(u.root, &pb.AuthUserDeleteRequest{Name: "ann"}))(t)
		} else {
			testkit.Value(u.users.UserRevokeRole(u.root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"}))(t)
		}
		if err := receive(); status.Convert(err).Message() != textDenied {
			t.Errorf("%s, user deleted: %t: %v", c.method, c.deleteUser, err)
		}
	}
}

func TestIdleWatchEndsWhenItsUserIsDeleted(t *testing.T) {
	u := serveUsers(t, Options{Election: 10 * time.Millisecond})
	stream := testkit.Value(pb.NewWatchClient(u.conn).Watch(u.ann))(t)
	testkit.Must(t, stream.Send(watchRequest("a", "")))
	testkit.Value(stream.Recv())(t)
	testkit.Value(u.users.UserDelete(u.root, &pb.AuthUserDeleteRequest{Name: "ann"}))(t)
	if r := testkit.Value(stream.Recv())(t); !r.Canceled || r.CancelReason != errPermissionDenied.Error() {
		t.Errorf("got %v", r)
	}
}

func TestSnapshotEndsWhenItsUserLosesTheRootRole(t *testing.T) {
	u := serveUsers(t, Options{Election: 10 * time.Millisecond})
	for _, key := range "abcdefgh" { // more than the flow-control window
		testkit.Must(t, u.put(u.root, string(key), 1<<20))
	}
	testkit.Value(u.users.UserGrantRole(u.root, &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"}))(t)
	receive := openCall(u.ann, t, u.dial(grpc.WithStaticStreamWindowSize(1<<16)), rpc.Snapshot, &pb.SnapshotRequest{})
	testkit.Must(t, receive())
	testkit.Value(u.users.UserRevokeRole(u.root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "root"}))(t)
	u.member.server.open.review()
	var err error
	for err == nil {
		err = receive()
	}
	if status.Convert(err).Message() != textDenied {
		t.Errorf("got %v", err)
	}
}

// staleFollower is a follower that applies a missed command only when it next waits for the cluster
// or for its database.
type staleFollower struct {
	*fakeMember
	missed  atomic.Pointer[state.Request]
	release chan struct{} // if not nil, barriers wait until it is closed
}

func (f *staleFollower) catchUp() {
	if r := f.missed.Swap(nil); r != nil {
		r.Header = &pb.RequestHeader{Username: "root", AuthRevision: f.View().Users.Revision()}
		if _, err := f.apply(state.Entry{Request: r}); err != nil {
			f.t.Error(err)
		}
	}
}

func (f *staleFollower) Current() bool { return false }

func (f *staleFollower) Barrier(context.Context) error {
	if f.release != nil && f.missed.Load() != nil {
		<-f.release
	}
	f.catchUp()
	return nil
}

func (f *staleFollower) StartBarrier(_ *replica.Read, to replica.Proposer) error {
	go func() {
		f.catchUp()
		to.Answer(nil, nil)
		to.Flush()
	}()
	return nil
}

func (f *staleFollower) Copy(ctx context.Context) (*store.Copy, error) {
	f.catchUp()
	return f.fakeMember.Copy(ctx)
}

func serveStaleFollower(t *testing.T) (*withUsers, *staleFollower) {
	m := &staleFollower{fakeMember: newFakeMember(t), release: make(chan struct{})}
	return serveUsersOf(t, m.fakeMember, m, Options{}), m
}

// changePassword returns a command that changes a user's password, which revokes the user's tokens.
func changePassword(name string) *state.Request {
	return &state.Request{AuthUserChangePassword: &pb.AuthUserChangePasswordRequest{Name: name, HashedPassword: "aGFzaA=="}}
}

// currentStateRPCs returns the RPCs that must judge their caller by the cluster's current users.
func currentStateRPCs() []string {
	names := []string{rpc.Range, rpc.RangeStream, rpc.Txn, rpc.LeaseTimeToLive, rpc.MemberList, rpc.Leader, rpc.Observe, rpc.Snapshot}
	local := map[string]bool{rpc.Defragment: true, rpc.Hash: true, rpc.HashKV: true, rpc.MoveLeader: true, rpc.Usage: true, rpc.Snapshot: true}
	for name, r := range rules {
		if r.access == admin && !local[name] || r.access == checkedAtApply {
			names = append(names, name)
		}
	}
	return names
}

func TestALaggingMemberRejectsARevokedToken(t *testing.T) {
	t.Parallel()
	for _, name := range append(currentStateRPCs(), rpc.AuthStatus) {
		u, m := serveStaleFollower(t)
		close(m.release)
		m.missed.Store(changePassword("root"))
		if err := callWith(u.root, u.conn, name, requestFor(name, false)); status.Convert(err).Message() != textInvalid {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestALaggingMemberNoticesThatAuthenticationWasEnabled(t *testing.T) {
	t.Parallel()
	for _, name := range currentStateRPCs() {
		u, m := serveStaleFollower(t)
		close(m.release)
		testkit.Value(u.users.AuthDisable(u.root, &pb.AuthDisableRequest{}))(t)
		m.missed.Store(&state.Request{AuthEnable: &pb.AuthEnableRequest{}})
		if err := callWith(t.Context(), u.conn, name, requestFor(name, false)); status.Convert(err).Message() != textEmpty {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestALaggingLeaderRequiresATokenForAForwardedPromotion(t *testing.T) {
	u, m := serveStaleFollower(t)
	close(m.release)
	testkit.Value(u.users.AuthDisable(u.root, &pb.AuthDisableRequest{}))(t)
	m.missed.Store(&state.Request{AuthEnable: &pb.AuthEnableRequest{}})
	if _, err := m.server.PromoteLocal(t.Context(), 1); !errors.Is(err, auth.ErrUserEmpty) {
		t.Errorf("got %v", err)
	}
}

// electingMember fails its first barrier, as a member does during an election.
type electingMember struct {
	*fakeMember
	elected atomic.Bool
}

func (m *electingMember) Barrier(context.Context) error {
	if !m.elected.Swap(true) {
		return replica.ErrLeaderChanged
	}
	return nil
}

func TestAdminRequestSurvivesALeaderChangeDuringItsBarrier(t *testing.T) {
	m := &electingMember{fakeMember: newFakeMember(t)}
	conn, _ := servingMember(t, m.fakeMember, m, Options{}, nil)
	testkit.Value(pb.NewAuthClient(conn).RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: "r"}))(t)
}

func TestAWatcherThatWasCreatedWithARevokedTokenSeesNoLaterWrite(t *testing.T) {
	u, m := serveStaleFollower(t)
	defer close(m.release)
	m.missed.Store(changePassword("ann"))
	stream := testkit.Value(pb.NewWatchClient(u.conn).Watch(u.ann))(t)
	testkit.Must(t, stream.Send(watchRequest("a", "")))
	testkit.Value(stream.Recv())(t)
	m.catchUp()
	testkit.Must(t, u.put(u.root, "a", 1))
	if r := testkit.Value(stream.Recv())(t); !r.Canceled || r.CancelReason != errInvalidToken.Error() {
		t.Errorf("got %v", r)
	}
}

// installSnapshot applies a command and reloads the state, which loses the history of the users.
func (f *staleFollower) installSnapshot(r *state.Request) {
	r.Header = &pb.RequestHeader{Username: "root", AuthRevision: f.View().Users.Revision()}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.index++
	testkit.Must(f.t, f.machine.Apply(state.Entry{Index: f.index, Term: 2, Request: r}).Err)
	testkit.Must(f.t, f.flush())
	rows := testkit.Value(f.file.Read())(f.t)
	defer rows.Close()
	open := func() (store.Reader, error) { return f.file.Read() }
	f.machine = testkit.Value(state.Load(rows, open, state.Options{MinLeaseTTL: 2}))(f.t)
	f.shown.Store(f.machine.View())
}

func TestASnapshotRevokesATokenOnlyIfThePasswordHasChanged(t *testing.T) {
	for missed, want := range map[*state.Request]error{
		{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "unrelated"}}: nil,
		changePassword("ann"): errInvalidToken,
	} {
		u, m := serveStaleFollower(t)
		sent, _ := metadata.FromOutgoingContext(u.ann)
		who := testkit.Value(m.server.authn.verify(t.Context(), sent.Get("token")[0]))(t)
		m.installSnapshot(missed)
		guard := newWatchGuard(m.server.watches, &streamCall{ctx: t.Context()})
		if err := guard.checkWatcher(m.View(), who, mvcc.Span{Key: []byte("a")}); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestAConfirmedWatcherOutlivesItsToken(t *testing.T) {
	_, m := serveStaleFollower(t)
	close(m.release)
	guard := newWatchGuard(m.server.watches, &streamCall{ctx: t.Context()})
	tag := &watcherTag{owner: caller{name: "ann", known: true, verifiedBy: m.View().Users}}
	guard.unconfirmed[tag] = false
	guard.confirmTokens()
	m.missed.Store(changePassword("ann"))
	m.catchUp()
	testkit.Must(t, guard.checkWatcher(m.View(), tag.owner, mvcc.Span{Key: []byte("a")}))
}

func TestSnapshotIsAuthorizedWhenItsRequestArrives(t *testing.T) {
	u := serveUsers(t, Options{Election: time.Hour})
	stream := testkit.Value(u.conn.NewStream(u.root, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, rpc.Snapshot))(t)
	open := u.member.server.open
	testkit.Eventually(t, "the stream is open", func() bool {
		open.mu.Lock()
		defer open.mu.Unlock()
		return len(open.reviews) > 0
	})
	testkit.Value(u.users.UserChangePassword(u.root, &pb.AuthUserChangePasswordRequest{Name: "root", Password: "other"}))(t)
	testkit.Must(t, stream.SendMsg(&pb.SnapshotRequest{}))
	testkit.Must(t, stream.CloseSend())
	if err := stream.RecvMsg(&emptypb.Empty{}); status.Convert(err).Message() != textInvalid {
		t.Errorf("got %v", err)
	}
}

func TestAnAnonymousSnapshotEndsWhenAuthenticationIsEnabled(t *testing.T) {
	u := serveUsers(t, Options{})
	for _, key := range "abcdefgh" { // more than the flow-control window
		testkit.Must(t, u.put(u.root, string(key), 1<<20))
	}
	testkit.Value(u.users.AuthDisable(u.root, &pb.AuthDisableRequest{}))(t)
	receive := openCall(t.Context(), t, u.dial(grpc.WithStaticStreamWindowSize(1<<16)), rpc.Snapshot, &pb.SnapshotRequest{})
	testkit.Must(t, receive())
	testkit.Value(u.users.AuthEnable(t.Context(), &pb.AuthEnableRequest{}))(t)
	u.member.server.open.review()
	var err error
	for err == nil {
		err = receive()
	}
	if status.Convert(err).Message() != textDenied {
		t.Errorf("got %v", err)
	}
}

func TestOnlyAnInternalRequestSkipsTheConfirmationOfItsCaller(t *testing.T) {
	if err := confirmCaller(t.Context()); err != nil {
		t.Errorf("an internal request: %v", err)
	}
	for what, ctx := range map[string]context.Context{
		"the web UI": UIUser{}.callContext(t.Context()),
		"a stream":   context.WithValue(t.Context(), accountKey{}, &account{}),
	} {
		if err := confirmCaller(ctx); !errors.Is(err, errPermissionDenied) {
			t.Errorf("%s: %v", what, err)
		}
	}
}
