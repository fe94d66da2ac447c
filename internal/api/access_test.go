package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// TestRulesCoverEveryRPC compares the rules with rpc's table, which package rpc compares
// with etcd's descriptions.
func TestRulesCoverEveryRPC(t *testing.T) {
	_, a := serving(t, newFakeMember(t), Options{})
	for name, m := range rpc.Methods() {
		if rules[name].access == denied {
			t.Errorf("%s has no rule", name)
		}
		if h := a.dispatcher.handlers[name]; (h.Unary != nil) != (m.Kind == rpc.Unary) || (h.Stream != nil) != (m.Kind != rpc.Unary) {
			t.Errorf("%s is not served as what it is", name)
		}
	}
	for name := range rules {
		if rpc.MethodOf(name).Kind == rpc.Unknown {
			t.Errorf("%s has a rule and does not exist", name)
		}
	}
	for name := range a.dispatcher.handlers {
		if rpc.MethodOf(name).Kind == rpc.Unknown {
			t.Errorf("%s is served and does not exist", name)
		}
	}
}

func TestZeroRuleDeniesAccess(t *testing.T) {
	if err := (rule{}).checkServed(nil, nil); status.Code(err) != codes.PermissionDenied {
		t.Errorf("got %v", err)
	}
}

func TestErrorsHaveEtcdsCodesAndTexts(t *testing.T) {
	for _, c := range []struct {
		err  error
		code codes.Code
		text string
	}{
		{errEmptyKey, codes.InvalidArgument, "etcdserver: key is not provided"},
		{errNoOperation, codes.InvalidArgument, "etcdserver: key not found"},
		{errValueGiven, codes.InvalidArgument, "etcdserver: value is provided"},
		{errLeaseGiven, codes.InvalidArgument, "etcdserver: lease is provided"},
		{errTooManyOps, codes.InvalidArgument, "etcdserver: too many operations in txn request"},
		{errDuplicateKey, codes.InvalidArgument, "etcdserver: duplicate key given in txn request"},
		{errSortOption, codes.InvalidArgument, "etcdserver: invalid sort option"},
		{errClientVersion, codes.InvalidArgument, "etcdserver: invalid client api version"},
		{errPermissionDenied, codes.PermissionDenied, "etcdserver: permission denied"},
		{errNoSpace, codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded"},
		{errNoLeader, codes.Unavailable, "etcdserver: no leader"},
		{errNotLeader, codes.FailedPrecondition, "etcdserver: not leader"},
		{errStopped, codes.Unavailable, "etcdserver: server stopped"},
		{errWatchCanceled, codes.Canceled, "etcdserver: watch canceled"},
		{errBadTransferee, codes.FailedPrecondition, "etcdserver: bad leader transferee"},
		{errBadURLs, codes.InvalidArgument, "etcdserver: given member URLs are invalid"},
		{errLearner, codes.FailedPrecondition, "etcdserver: rpc not supported for learner"},
		{errCorruptCluster, codes.DataLoss, "etcdserver: corrupt cluster"},
		{errVersionFormat, codes.InvalidArgument, "etcdserver: wrong downgrade target version format"},
		{errVersionTarget, codes.InvalidArgument, "etcdserver: invalid downgrade target version"},
		{errVersionUnknown, codes.FailedPrecondition, "etcdserver: cluster version not found during downgrade"},
		{errDowngradeRunning, codes.FailedPrecondition, "etcdserver: cluster has a downgrade job in progress"},
		{errUnknownMethod, codes.Unknown, "etcdserver: unknown method"},
		{errStreamSort, codes.Unimplemented, "RangeStream does not support custom sort orders"},
		{errStreamFilter, codes.Unimplemented, "RangeStream does not support revision filters"},

		{mvcc.ErrCompacted, codes.OutOfRange, "etcdserver: mvcc: required revision has been compacted"},
		{mvcc.ErrFuture, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision"},
		{lease.ErrNotFound, codes.NotFound, "etcdserver: requested lease not found"},
		{lease.ErrExists, codes.FailedPrecondition, "etcdserver: lease already exists"},
		{lease.ErrTooLarge, codes.OutOfRange, "etcdserver: too large lease TTL"},
		{state.ErrKeyNotFound, codes.InvalidArgument, "etcdserver: key not found"},
		{state.ErrNoSpace, codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded"},
		{state.ErrCorrupt, codes.DataLoss, "etcdserver: corrupt cluster"},
		{replica.ErrStopped, codes.Unavailable, "etcdserver: server stopped"},
		{replica.ErrTooManyRequests, codes.Unknown, "etcdserver: too many requests"},
		{replica.ErrTooLarge, codes.InvalidArgument, "etcdserver: request is too large"},
		{replica.ErrTimeout, codes.Unavailable, "etcdserver: request timed out"},
		{replica.ErrTimeoutLeaderFailed, codes.Unavailable, "etcdserver: request timed out, possibly due to previous leader failure"},
		{replica.ErrTimeoutConnection, codes.Unavailable, "etcdserver: request timed out, possibly due to connection lost"},
		{replica.ErrTimeoutApply, codes.Unavailable, "etcdserver: request timed out, waiting for the applied index took too long"},
		{replica.ErrTimeoutTransfer, codes.Unknown, "etcdserver: request timed out, leader transfer took too long"},
		{replica.ErrLeaderChanged, codes.Unavailable, "etcdserver: leader changed"},
		{replica.ErrNotLeader, codes.FailedPrecondition, "etcdserver: not leader"},
		{member.ErrRemoved, codes.NotFound, "etcdserver: member not found"},
		{member.ErrNotFound, codes.NotFound, "etcdserver: member not found"},
		{member.ErrExists, codes.FailedPrecondition, "etcdserver: member ID already exist"},
		{member.ErrURLExists, codes.FailedPrecondition, "etcdserver: Peer URLs already exists"},
		{member.ErrNotLearner, codes.FailedPrecondition, "etcdserver: can only promote a learner member"},
		{member.ErrTooManyLearners, codes.FailedPrecondition, "etcdserver: too many learner members in cluster"},
		{member.ErrNotEnoughStarted, codes.Unknown, "etcdserver: re-configuration failed due to not enough started members"},
		{member.ErrUnhealthy, codes.Unavailable, "etcdserver: unhealthy cluster"},
		{peer.ErrNotReady, codes.FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader"},
		{errors.New("anything else"), codes.Unknown, "anything else"},
	} {
		asIs := []error{c.err}
		if _, ready := c.err.(interface{ GRPCStatus() *status.Status }); !ready && c.text != c.err.Error() {
			asIs = append(asIs, fmt.Errorf("some operation: %w", c.err))
		}
		for _, err := range asIs {
			got := status.Convert(toStatus(err))
			if got.Code() != c.code || got.Message() != c.text {
				t.Errorf("%v becomes %v %q, want %v %q", err, got.Code(), got.Message(), c.code, c.text)
			}
		}
	}
}

func TestLearnerRejectsMostRPCs(t *testing.T) {
	s := newUnknownMember(t)
	s.join("a")
	s.leader.Store(uint64(idOf("a")))
	s.add(member.Member{ID: fakeMemberID, Name: "solo", Learner: true})
	conn, a := serving(t, s, Options{})
	const text = "etcdserver: rpc not supported for learner"
	served := map[string]bool{
		"/etcdserverpb.Maintenance/Status":     true,
		"/etcdserverpb.Maintenance/Snapshot":   true,
		"/etcdserverpb.Maintenance/Defragment": true,
		"/kvd.Usage/Report":                    true,
		"/grpc.health.v1.Health/Check":         true, // Otherwise clients that check this RPC would never connect.
		"/grpc.health.v1.Health/List":          true,
		"/grpc.health.v1.Health/Watch":         true,
	}
	for name, h := range a.dispatcher.handlers {
		err := callEmpty(t.Context(), conn, name, h.Stream != nil)
		if served[name] {
			if err != nil {
				t.Errorf("%s: %v", name, err)
			}
			continue
		}
		if st := status.Convert(err); st.Code() != codes.FailedPrecondition || st.Message() != text {
			t.Errorf("%s: %v", name, err)
		}
	}
	kv := pb.NewKVClient(conn)
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), Serializable: true}))(t)
	_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
	expectError(t, err, codes.FailedPrecondition, text)
	if st := testkit.Value(pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{}))(t); !st.IsLearner {
		t.Errorf("its status is %v", st)
	}
}

// callEmpty calls an RPC with an empty request.
func callEmpty(ctx context.Context, conn *grpc.ClientConn, name string, streams bool) error {
	if !streams {
		return conn.Invoke(ctx, name, &emptypb.Empty{}, &emptypb.Empty{})
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, name)
	if err != nil {
		return err
	}
	// Errors of sending are returned by receiving.
	_ = stream.SendMsg(&emptypb.Empty{})
	_ = stream.CloseSend()
	err = stream.RecvMsg(&emptypb.Empty{})
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func TestUnknownMemberIsNotTreatedAsALearner(t *testing.T) {
	kv := pb.NewKVClient(serve(t, newUnknownMember(t), Options{}))
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}))(t)
}

func TestCorruptMemberRejectsReads(t *testing.T) {
	s := newFakeMember(t)
	conn := serve(t, s, Options{Election: time.Millisecond})
	kv, maintenance := pb.NewKVClient(conn), pb.NewMaintenanceClient(conn)
	put(t, kv, "k", "v")
	w := newWatchClient(t, conn)
	w.create(&pb.WatchCreateRequest{Key: []byte("k")})
	testkit.Value(w.stream.Recv())(t)
	get := &pb.RangeRequest{Key: []byte("k")}
	stale := &pb.RangeRequest{Key: []byte("k"), Serializable: true}
	lookup := &pb.TxnRequest{Success: []*pb.RequestOp{opGet("k")}}
	alarm := func(action pb.AlarmRequest_AlarmAction, id uint64) {
		t.Helper()
		testkit.Value(maintenance.Alarm(t.Context(), &pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_CORRUPT}))(t)
	}
	const text, readText = "etcdserver: corrupt cluster", "this member serves no keys because it has a CORRUPT alarm"

	// As in etcd, only writes are rejected if the corrupt member is another one or is unknown.
	for _, id := range []uint64{0, 77} {
		alarm(pb.AlarmRequest_ACTIVATE, id)
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
		expectError(t, err, codes.DataLoss, text)
		testkit.Value(kv.Range(t.Context(), get))(t)
		testkit.Value(kv.Txn(t.Context(), lookup))(t)
		alarm(pb.AlarmRequest_DEACTIVATE, id)
	}
	put(t, kv, "k", "w")
	testkit.Value(w.stream.Recv())(t)

	alarm(pb.AlarmRequest_ACTIVATE, fakeMemberID)
	_, err := w.stream.Recv()
	expectError(t, err, codes.Unavailable, readText)
	for _, r := range []*pb.RangeRequest{get, stale} {
		_, err = kv.Range(t.Context(), r)
		expectError(t, err, codes.Unavailable, readText)
	}
	_, err = kv.Txn(t.Context(), lookup)
	expectError(t, err, codes.Unavailable, readText)
	_, err = testkit.Value(kv.RangeStream(t.Context(), get))(t).Recv()
	expectError(t, err, codes.Unavailable, readText)
	_, err = testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t).Recv()
	expectError(t, err, codes.Unavailable, readText)

	// A write gets the same error as at the other members.
	_, err = kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	expectError(t, err, codes.DataLoss, text)
	write := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("k")}}}
	_, err = kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{write}})
	expectError(t, err, codes.DataLoss, text)
	expectError(t, callOnce(t.Context(), t, conn, "v3lockpb.Lock", "Lock"), codes.DataLoss, text)

	// The RPCs that an operator needs for diagnosis and repair are still served.
	testkit.Value(maintenance.HashKV(t.Context(), &pb.HashKVRequest{}))(t)
	testkit.Value(maintenance.Hash(t.Context(), &pb.HashRequest{}))(t)
	testkit.Value(testkit.Value(maintenance.Snapshot(t.Context(), &pb.SnapshotRequest{}))(t).Recv())(t)
	testkit.Value(pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{Linearizable: true}))(t)
	if st := testkit.Value(maintenance.Status(t.Context(), &pb.StatusRequest{}))(t); len(st.Errors) != 1 {
		t.Errorf("its status is %v", st)
	}
	alarm(pb.AlarmRequest_DEACTIVATE, fakeMemberID)
	if got := testkit.Value(kv.Range(t.Context(), get))(t); string(got.Kvs[0].Value) != "w" {
		t.Errorf("after all, there is %v", got)
	}
}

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

func (f *staleFollower) StartBarrier(read *replica.Read) error {
	go func() {
		f.catchUp()
		read.Complete(nil)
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

// linearizableReads calls check with each way to read keys after a read barrier.
func linearizableReads(t *testing.T, check func(u *withUsers, m *staleFollower, read func(context.Context) error)) {
	run := func(name string, request proto.Message) {
		t.Run(name, func(t *testing.T) {
			u, m := serveStaleFollower(t)
			close(m.release)
			testkit.Must(t, u.put(u.root, "a/leader", 1))
			check(u, m, func(ctx context.Context) error { return callWith(ctx, u.conn, name, request) })
		})
	}
	for _, name := range []string{rpc.Range, rpc.RangeStream, rpc.Txn, rpc.Leader, rpc.Observe} {
		run(name, requestFor(name, false))
	}
	run(rpc.Range, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("a0")})
}

func TestALaggingMemberJudgesTheTokenOfAReaderAfterAuthenticationWasEnabled(t *testing.T) {
	t.Parallel()
	linearizableReads(t, func(u *withUsers, m *staleFollower, read func(context.Context) error) {
		testkit.Value(u.users.UserRevokeRole(u.root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"}))(u.t)
		for token, want := range map[string]string{"root.1": "", "ann.1": textDenied, "other.1": textInvalid, "other.999999": textInvalid} {
			m.missed.Store(&state.Request{AuthDisable: &pb.AuthDisableRequest{}})
			m.catchUp()
			m.server.authn.tokens.Changed([]state.TokenChange{{Token: "root.1", User: "root"}, {Token: "ann.1", User: "ann"}})
			m.missed.Store(&state.Request{AuthEnable: &pb.AuthEnableRequest{}})
			if err := read(metadata.AppendToOutgoingContext(t.Context(), tokenKey, token)); status.Convert(err).Message() != want {
				u.t.Errorf("%s: got %v, want %q", token, err, want)
			}
		}
	})
}

func TestALaggingMemberServesAnonymousCallersOnlyIfAuthenticationWasDisabled(t *testing.T) {
	t.Parallel()
	check := func(u *withUsers, m *staleFollower, call func(context.Context) error) {
		if err := call(t.Context()); status.Convert(err).Message() != textEmpty {
			u.t.Errorf("while it is enabled: %v", err)
		}
		m.missed.Store(&state.Request{AuthDisable: &pb.AuthDisableRequest{}})
		testkit.Must(u.t, call(t.Context()))
	}
	linearizableReads(t, check)
	u, m := serveStaleFollower(t)
	close(m.release)
	check(u, m, func(ctx context.Context) error {
		return callWith(ctx, u.conn, rpc.MemberList, &pb.MemberListRequest{Linearizable: true})
	})
	for _, name := range []string{rpc.Put, rpc.DeleteRange, rpc.Lock, rpc.UserList} {
		t.Run(name, func(t *testing.T) {
			u, m := serveStaleFollower(t)
			close(m.release)
			check(u, m, func(ctx context.Context) error { return callWith(ctx, u.conn, name, &pb.PutRequest{Key: []byte("a")}) })
		})
	}
}

func TestALaggingMemberRejectsAnonymousLocalRequestsWithoutWaiting(t *testing.T) {
	u, m := serveStaleFollower(t)
	close(m.release)
	m.missed.Store(&state.Request{AuthDisable: &pb.AuthDisableRequest{}})
	for _, name := range []string{rpc.Range, rpc.RangeStream, rpc.Txn, rpc.MemberList, rpc.Status, rpc.HashKV, rpc.Snapshot} {
		if err := callWith(t.Context(), u.conn, name, requestFor(name, true)); status.Convert(err).Message() != textEmpty {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestALaggingMemberNamesTheLeaderToAUserWhoHasJustGainedPermission(t *testing.T) {
	u, m := serveStaleFollower(t)
	close(m.release)
	testkit.Must(t, u.put(u.root, "z/leader", 1))
	m.missed.Store(&state.Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"}})
	testkit.Must(t, callWith(u.ann, u.conn, rpc.Leader, &pb.RangeRequest{Key: []byte("z")}))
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

func TestCredentialsEndEvenIfTheirRevocationIsUndoneBeforeTheNextCheck(t *testing.T) {
	_, m := serveStaleFollower(t)
	apply := func(requests ...*state.Request) {
		for _, r := range requests {
			m.missed.Store(r)
			m.catchUp()
		}
	}
	ann := caller{name: "ann", known: true, verifiedBy: m.View().Users}
	apply(&state.Request{AuthDisable: &pb.AuthDisableRequest{}}, &state.Request{AuthEnable: &pb.AuthEnableRequest{}})
	if _, err := ann.verifiedIn(m.View().Users); !errors.Is(err, errInvalidToken) {
		t.Errorf("a token from before authentication was disabled: %v", err)
	}

	guard := newWatchGuard(m.server.watches, &streamCall{ctx: t.Context()})
	keys := mvcc.Span{Key: []byte("a")}
	testkit.Must(t, guard.checkWatcher(m.View(), ann.established(), keys))
	apply(&state.Request{AuthUserDelete: &pb.AuthUserDeleteRequest{Name: "ann"}},
		&state.Request{AuthUserAdd: &pb.AuthUserAddRequest{Name: "ann", HashedPassword: "aGFzaA=="}},
		&state.Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "ann", Role: "root"}})
	if err := guard.checkWatcher(m.View(), ann.established(), keys); err == nil || errors.Is(err, errSuspended) {
		t.Errorf("the watcher of a user that was deleted and added again: %v", err)
	}
}
