package api

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/credential"
	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// enableAuth creates the users root and ann, and enables authentication. ann may read and write
// keys that begin with "a".
func enableAuth(t testing.TB, conn grpc.ClientConnInterface) {
	t.Helper()
	ctx, users := t.Context(), pb.NewAuthClient(conn)
	testkit.Value(users.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "rootpw"}))(t)
	testkit.Value(users.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))(t)
	testkit.Value(users.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "ann", Password: "annpw"}))(t)
	testkit.Value(users.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "r"}))(t)
	testkit.Value(users.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: &authpb.Permission{
		PermType: authpb.READWRITE, Key: []byte("a"), RangeEnd: []byte("b"),
	}}))(t)
	testkit.Value(users.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "ann", Role: "r"}))(t)
	testkit.Value(users.AuthEnable(ctx, &pb.AuthEnableRequest{}))(t)
}

// logIn returns a context with a user's token.
func logIn(t testing.TB, conn grpc.ClientConnInterface, name string) context.Context {
	t.Helper()
	got := testkit.Value(pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: name, Password: name + "pw"}))(t)
	return metadata.AppendToOutgoingContext(t.Context(), "token", got.Token)
}

const (
	textEmpty   = "etcdserver: user name is empty"
	textDenied  = "etcdserver: permission denied"
	textInvalid = "etcdserver: invalid auth token"
)

func TestNoRPCServesDataToAnUnauthenticatedCaller(t *testing.T) {
	conn := serve(t, newFakeMember(t), Options{})
	enableAuth(t, conn)
	bad := metadata.AppendToOutgoingContext(t.Context(), "token", "bad.1")
	for name, r := range rules {
		service, method, _ := strings.Cut(name[1:], "/")
		for _, c := range []struct {
			ctx  context.Context
			code codes.Code
			text string
		}{{t.Context(), codes.InvalidArgument, textEmpty}, {bad, codes.Unauthenticated, textInvalid}} {
			err := callOnce(c.ctx, t, conn, service, method)
			switch {
			case r.access == public, r.access == validToken && c.ctx == t.Context():
				if s := status.Convert(err); s.Message() == c.text {
					t.Errorf("%s rejects an anonymous caller: %v", name, err)
				}
			default:
				want := c.code
				if r.flags&noStatusCode != 0 {
					want = codes.Unknown
				}
				if s := status.Convert(err); s.Code() != want || s.Message() != c.text {
					t.Errorf("%s: %v, want %s", name, err, c.text)
				}
			}
		}
	}
}

// callOnce makes a well-formed call of any RPC, and returns its error.
func callOnce(ctx context.Context, t *testing.T, conn *grpc.ClientConn, service, method string) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	// The first field of many requests is a key or a name.
	var request proto.Message = &pb.RangeRequest{Key: []byte("a")}
	switch method {
	case "MemberAdd":
		request = &pb.MemberAddRequest{PeerURLs: []string{"http://127.0.0.1:1"}}
	case "Txn":
		request = &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("a")}}}
	case "Watch":
		if service == "etcdserverpb.Watch" {
			return watchEnds(ctx, conn)
		}
		fallthrough
	case "AuthEnable", "AuthDisable", "AuthStatus", "Status", "Defragment", "Hash", "Snapshot", "UserList", "RoleList", "MemberList", "LeaseLeases",
		"Check", "List", "Compact", "Alarm", "HashKV", "MoveLeader", "Downgrade", "LeaseGrant", "LeaseRevoke", "LeaseTimeToLive", "LeaseKeepAlive",
		"MemberRemove", "MemberUpdate", "MemberPromote", "RoleGrantPermission", "Proclaim", "Resign":
		request = &pb.StatusRequest{}
	}
	desc := &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}
	stream, err := conn.NewStream(ctx, desc, "/"+service+"/"+method)
	if err != nil {
		return err
	}
	if err := stream.SendMsg(request); err != nil && !errors.Is(err, io.EOF) { // RecvMsg reports an early rejection.
		t.Fatal(err)
	}
	testkit.Must(t, stream.CloseSend())
	return stream.RecvMsg(&pb.StatusResponse{})
}

// watchEnds creates a watcher and returns the reason why it is rejected.
func watchEnds(ctx context.Context, conn *grpc.ClientConn) error {
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err == nil {
		err = stream.Send(watchRequest("a", ""))
	}
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	got, err := stream.Recv()
	if err != nil || !got.Canceled {
		return err
	}
	code := codes.InvalidArgument
	if strings.HasSuffix(got.CancelReason, textInvalid) {
		code = codes.Unauthenticated
	}
	_, text, _ := strings.Cut(got.CancelReason, "desc = ")
	return status.Error(code, text)
}

func watchRequest(key, end string) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte(key), RangeEnd: []byte(end)},
	}}
}

func watching(ctx context.Context, t *testing.T, conn *grpc.ClientConn, key, end string) pb.Watch_WatchClient {
	t.Helper()
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)
	testkit.Must(t, stream.Send(watchRequest(key, end)))
	if got := testkit.Value(stream.Recv())(t); !got.Created || got.Canceled {
		t.Fatalf("got %v", got)
	}
	return stream
}

// cancelled waits until a watcher is canceled. The watcher must receive no event first.
func cancelled(t *testing.T, stream pb.Watch_WatchClient, text string) {
	t.Helper()
	got := testkit.Value(stream.Recv())(t)
	if !got.Canceled || len(got.Events) > 0 || !strings.HasSuffix(got.CancelReason, text) {
		t.Errorf("got %v, want the end because of %q", got, text)
	}
}

func TestWatchEndsWhenPermissionIsRevoked(t *testing.T) {
	conn := serve(t, newFakeMember(t), Options{Election: 50 * time.Millisecond})
	early := watching(t.Context(), t, conn, "a", "") // created while authentication is disabled
	enableAuth(t, conn)
	cancelled(t, early, textEmpty)
	root, ann, kv := logIn(t, conn, "root"), logIn(t, conn, "ann"), pb.NewKVClient(conn)
	users := pb.NewAuthClient(conn)
	all, hers, quiet := watching(root, t, conn, "\x00", "\x00"), watching(ann, t, conn, "a", "b"), watching(ann, t, conn, "aa", "ab")
	testkit.Value(kv.Put(ann, &pb.PutRequest{Key: []byte("a"), Value: []byte("1")}))(t)
	for _, s := range []pb.Watch_WatchClient{all, hers} {
		if got := testkit.Value(s.Recv())(t); len(got.Events) != 1 || string(got.Events[0].Kv.Value) != "1" {
			t.Errorf("got %v", got)
		}
	}
	testkit.Value(users.UserRevokeRole(root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"}))(t)
	testkit.Value(kv.Put(root, &pb.PutRequest{Key: []byte("a"), Value: []byte("2")}))(t)
	cancelled(t, hers, textDenied)
	if got := testkit.Value(all.Recv())(t); len(got.Events) != 1 || string(got.Events[0].Kv.Value) != "2" {
		t.Errorf("root gets %v", got)
	}
	// A watcher that has missed nothing continues once the permission is back.
	testkit.Must(t, quiet.Send(watchRequest("aa", "")))
	if got := testkit.Value(quiet.Recv())(t); !got.Created || !got.Canceled {
		t.Fatalf("got %v, want only the rejection of the new watcher", got)
	}
	testkit.Value(users.UserGrantRole(root, &pb.AuthUserGrantRoleRequest{User: "ann", Role: "r"}))(t)
	testkit.Value(kv.Put(root, &pb.PutRequest{Key: []byte("aa")}))(t)
	if got := testkit.Value(quiet.Recv())(t); len(got.Events) != 1 {
		t.Errorf("after the role was granted again: %v", got)
	}
	// A valid password does not give permissions.
	testkit.Value(users.UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "root", Password: "other"}))(t)
	testkit.Value(users.AuthStatus(t.Context(), &pb.AuthStatusRequest{}))(t)
	if _, err := kv.Put(root, &pb.PutRequest{Key: []byte("a")}); status.Code(err) != codes.Unauthenticated {
		t.Errorf("the token of another password: %v", err)
	}
}

// An in-process stream sends nothing until it is read, so the events and the progress are still
// queued when the permission is revoked.
func TestProgressDoesNotCoverEventsThatWereWithheld(t *testing.T) {
	s := newFakeMember(t)
	conn, a := serving(t, s, Options{})
	enableAuth(t, conn)
	root, ann, kv := logIn(t, conn, "root"), logIn(t, conn, "ann"), pb.NewKVClient(conn)
	w := &watchClient{t: t, stream: testkit.Value(pb.NewWatchClient(a.Local()).Watch(ann))(t)}
	created := func(watchers int) {
		w.send(watchRequest("a", ""))
		testkit.Eventually(t, "the watcher is created", func() bool { return s.hub.Watchers() == watchers })
	}
	created(1)
	other := watching(root, t, conn, "a", "")
	put := testkit.Value(kv.Put(root, &pb.PutRequest{Key: []byte("a")}))(t)
	testkit.Value(other.Recv())(t) // The hub has distributed the event.
	w.requestProgress()
	created(3) // The stream handles its requests in order.
	testkit.Value(pb.NewAuthClient(conn).UserRevokeRole(root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"}))(t)
	for {
		got := testkit.Value(w.stream.Recv())(t)
		if got.Canceled && got.WatchId == 0 {
			return
		}
		if !got.Created && !got.Canceled {
			t.Fatalf("got %v instead of the cancellation; the event has revision %d", got, put.Header.Revision)
		}
	}
}

func TestQueuedEventsAreWithheldAfterTheClientCancels(t *testing.T) {
	s := newFakeMember(t)
	conn, a := serving(t, s, Options{})
	enableAuth(t, conn)
	root, ann := logIn(t, conn, "root"), logIn(t, conn, "ann")
	w := &watchClient{t: t, stream: testkit.Value(pb.NewWatchClient(a.Local()).Watch(ann))(t)}
	other := watching(root, t, conn, "a", "")
	w.send(watchRequest("a", ""))
	testkit.Eventually(t, "the watcher is created", func() bool { return s.hub.Watchers() == 2 })
	testkit.Value(pb.NewAuthClient(conn).UserRevokeRole(root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "r"}))(t)
	testkit.Value(pb.NewKVClient(conn).Put(root, &pb.PutRequest{Key: []byte("a"), Value: []byte("secret")}))(t)
	testkit.Value(other.Recv())(t) // The hub has distributed the event.
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{}}})
	testkit.Eventually(t, "the watcher is canceled", func() bool { return s.hub.Watchers() == 1 })
	testkit.Value(w.stream.Recv())(t)
	cancelled(t, w.stream, textDenied)
}

func TestUnusedTokenExpires(t *testing.T) {
	s := newFakeMember(t)
	var ahead atomic.Int64
	s.tokens = Tokens{Simple: credential.NewSimple(time.Hour, func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) })}
	conn := serve(t, s, Options{})
	enableAuth(t, conn)
	ann, kv := logIn(t, conn, "ann"), pb.NewKVClient(conn)
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(ann))(t)
	lives := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(ann))(t)
	for range 3 { // Each use extends the token's lifetime.
		ahead.Add(int64(50 * time.Minute))
		testkit.Value(kv.Put(ann, &pb.PutRequest{Key: []byte("a")}))(t)
	}
	ahead.Add(int64(61 * time.Minute))
	_, err := kv.Put(ann, &pb.PutRequest{Key: []byte("a")})
	expectError(t, err, codes.Unauthenticated, textInvalid)
	// The same holds for streams that are open.
	testkit.Must(t, stream.Send(watchRequest("a", "")))
	cancelled(t, stream, textInvalid)
	testkit.Must(t, lives.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
	_, err = lives.Recv()
	expectError(t, err, codes.Unauthenticated, textInvalid)
	s.tokens.Changed([]state.TokenChange{{}})
	if n := s.tokens.Simple.Len(); n != 0 {
		t.Errorf("%d tokens are left", n)
	}
}

func TestPasswordsAreNotStoredInPlaintext(t *testing.T) {
	s := newFakeMember(t)
	spy := &listener{}
	conn := serve(t, s, Options{})
	s.heard = spy.hear
	users := pb.NewAuthClient(conn)
	testkit.Value(users.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "p", Password: "topsecret"}))(t)
	testkit.Value(users.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "n", Password: "topsecret", Options: &authpb.UserAddOptions{NoPassword: true}}))(t)
	testkit.Value(users.UserChangePassword(t.Context(), &pb.AuthUserChangePasswordRequest{Name: "p", Password: "topsecret"}))(t)
	enableAuth(t, conn)
	_, err := users.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "p", Password: "topsecret"})
	testkit.Must(t, err)
	if spy.entries < 9 || spy.leaks > 0 {
		t.Errorf("%d of %d entries have the password", spy.leaks, spy.entries)
	}
	testkit.Must(t, s.Flush(t.Context()))
	r := testkit.Value(s.file.Read())(t)
	defer r.Close()
	r.Scan(store.AuthUsers, nil, nil, func(_, row []byte) bool {
		if strings.Contains(string(row), "topsecret") {
			t.Errorf("a row has the password: %q", row)
		}
		return true
	})
}

// listener counts the proposed entries, and those that contain the password.
type listener struct{ entries, leaks int }

func (l *listener) hear(entry []byte) {
	l.entries++
	if strings.Contains(string(entry), "topsecret") {
		l.leaks++
	}
}

// The test commits a token without a random part, as a member with another token type could.
func TestGuessableTokenIsRejected(t *testing.T) {
	s := newFakeMember(t)
	conn := serve(t, s, Options{})
	enableAuth(t, conn)
	reply := testkit.Value(s.Propose(t.Context(), &state.Request{Authenticate: &pb.InternalAuthenticateRequest{Name: "root"}}, nil))(t)
	ctx := metadata.AppendToOutgoingContext(t.Context(), "token", reply.(*state.TokenReply).Token)
	_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("a")})
	expectError(t, err, codes.Unauthenticated, textInvalid)
}

func TestLoginCreatesNoGuessableToken(t *testing.T) {
	s := newFakeMember(t)
	s.tokens = Tokens{} // like a member with another token type
	conn := serve(t, s, Options{})
	enableAuth(t, conn)
	var prefix string
	s.heard = func(entry []byte) {
		if r, _, err := state.Decode(entry); err == nil && r.Authenticate != nil {
			prefix = r.Authenticate.SimpleToken
		}
	}
	_, err := pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "ann", Password: "annpw"})
	expectError(t, err, codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	if len(prefix) < 16 {
		t.Errorf("the log has %q", prefix)
	}
}

// laggingMember is a member that catches up with the other members only at a barrier.
type laggingMember struct {
	*fakeMember
	held atomic.Pointer[state.View] // nil if the member is up to date
}

func (m *laggingMember) View() *state.View {
	if v := m.held.Load(); v != nil {
		return v
	}
	return m.fakeMember.View()
}

func (m *laggingMember) Barrier(context.Context) error {
	m.held.Store(nil)
	return nil
}

func TestTokenWithAFutureRevisionIsRejected(t *testing.T) {
	key := filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(key, []byte("a secret of some length, for tests"), 0o600))
	s := newFakeMember(t)
	s.tokens = Tokens{JWT: testkit.Value(credential.NewJWT(credential.JWTSpec{Method: "HS256", PrivateKey: key, TTL: time.Hour}, time.Now))(t)}
	m := &laggingMember{fakeMember: s}
	conn, _ := servingMember(t, s, m, Options{}, slog.New(slog.DiscardHandler))
	enableAuth(t, conn)
	kv, users := pb.NewKVClient(conn), pb.NewAuthClient(conn)
	at := func(revision uint64) context.Context {
		return metadata.AppendToOutgoingContext(t.Context(), "token", testkit.Value(s.tokens.JWT.Sign("root", revision, time.Now()))(t))
	}
	now := s.View().Users.Revision()
	testkit.Value(kv.Range(at(now), &pb.RangeRequest{Key: []byte("a")}))(t)
	const old = "etcdserver: revision of auth store is old"
	for _, serializable := range []bool{false, true} {
		_, err := kv.Range(at(now+3), &pb.RangeRequest{Key: []byte("a"), Serializable: serializable})
		expectError(t, err, codes.InvalidArgument, old)
	}
	_, err := kv.Put(at(now+3), &pb.PutRequest{Key: []byte("a")})
	expectError(t, err, codes.InvalidArgument, old)

	before := s.View()
	testkit.Value(users.UserChangePassword(at(now), &pb.AuthUserChangePasswordRequest{Name: "root", Password: "another"}))(t)
	_, err = kv.Range(at(now+3), &pb.RangeRequest{Key: []byte("a")}) // The token does not survive the change.
	expectError(t, err, codes.InvalidArgument, old)
	m.held.Store(before)
	testkit.Value(kv.Range(at(now+1), &pb.RangeRequest{Key: []byte("a")}))(t) // issued by a member that is ahead
}

// This behavior is the reason why unary takes checks that the handler repeats.
func TestValidationPrecedesAuthorization(t *testing.T) {
	conn := serve(t, newFakeMember(t), Options{})
	enableAuth(t, conn)
	kv := pb.NewKVClient(conn)
	_, err := kv.Put(t.Context(), &pb.PutRequest{})
	expectError(t, err, codes.InvalidArgument, "etcdserver: key is not provided")
	_, err = kv.Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
	expectError(t, err, codes.InvalidArgument, "etcdserver: user name is empty")
}

func TestAuthEnableIsRejectedWithPlaintextPorts(t *testing.T) {
	for _, exposed := range [][]string{{"192.0.2.1:2379"}, nil} {
		users := pb.NewAuthClient(serve(t, newFakeMember(t), Options{Exposed: exposed}))
		if _, err := users.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "x"}); err != nil {
			t.Fatal(err)
		}
		if _, err := users.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}); err != nil {
			t.Fatal(err)
		}
		_, err := users.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
		if exposed == nil {
			if err != nil {
				t.Errorf("with nothing exposed: %v", err)
			}
			continue
		}
		if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), exposed[0]) {
			t.Errorf("exposed: %v", err)
		}
		if on, err := users.AuthStatus(t.Context(), &pb.AuthStatusRequest{}); err != nil || on.Enabled {
			t.Errorf("it is on all the same: %v, %v", on, err)
		}
	}
}
