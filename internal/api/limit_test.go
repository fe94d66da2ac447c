package api

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"kvd/internal/api/apierror"
	"kvd/internal/limit/usage"
	"kvd/internal/testkit"
)

// withUsers is a member with the users of enableAuth.
type withUsers struct {
	t         *testing.T
	member    *fakeMember
	log       *testkit.Log
	conn      *grpc.ClientConn
	users     pb.AuthClient
	root, ann context.Context
}

func serveUsers(t *testing.T, o Options) *withUsers {
	t.Helper()
	member := newFakeMember(t)
	return serveUsersOf(t, member, member, o)
}

// serveUsersOf serves s, using m as its Member.
func serveUsersOf(t *testing.T, s *fakeMember, m Member, o Options) *withUsers {
	t.Helper()
	u := &withUsers{t: t, member: s, log: &testkit.Log{}}
	u.conn, _ = servingMember(t, s, m, o, u.log.Logger())
	enableAuth(t, u.conn)
	u.users, u.root, u.ann = pb.NewAuthClient(u.conn), logIn(t, u.conn, "root"), logIn(t, u.conn, "ann")
	return u
}

func (u *withUsers) limit(role string, kind usage.Kind, value int64, prefix string) {
	u.t.Helper()
	testkit.Must(u.t, u.grantLimit(u.root, role, usage.Limit{Kind: kind, Value: value, Prefix: prefix}.Key()))
}

func (u *withUsers) grantLimit(ctx context.Context, role, key string) error {
	_, err := u.users.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: &authpb.Permission{PermType: usage.PermissionType, Key: []byte(key)}})
	return err
}

func (u *withUsers) put(ctx context.Context, key string, bytes int) error {
	_, err := pb.NewKVClient(u.conn).Put(ctx, &pb.PutRequest{Key: []byte(key), Value: make([]byte, bytes)})
	return err
}

func (u *withUsers) dial(options ...grpc.DialOption) *grpc.ClientConn {
	conn := testkit.Value(grpc.NewClient(u.conn.Target(), append(options, grpc.WithTransportCredentials(insecure.NewCredentials()))...))(u.t)
	u.t.Cleanup(func() { conn.Close() })
	return conn
}

func wantLimit(t *testing.T, err error, limit string) {
	t.Helper()
	if want := "the limit " + limit + " is reached; a user with the role root can change it"; err == nil || !strings.Contains(err.Error(), want) {
		t.Fatalf("got %v, want %s", err, want)
	}
}

func TestContradictoryLimitsAreRejected(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Keys, 10, "a/")
	for key, want := range map[string]string{
		"keys=11:a/b/":   `keys=11 below "a/b/" contradicts keys=10 below "a/"`,
		"keys=9:":        `keys=10 below "a/" contradicts keys=9,`,
		"bytes=19:a":     "the names of that many keys already exceed the byte limit",
		"connections=0:": "would reject every request",
		"leases=1:a/":    "cannot have a prefix",
	} {
		if err := u.grantLimit(u.root, "r", "kvd-limit:"+key); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %s", key, err, want)
		}
		if err := u.grantLimit(u.ann, "r", "kvd-limit:"+key); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s, by who is no administrator: %v", key, err)
		}
	}
	if role := testkit.Value(u.users.RoleGet(u.root, &pb.AuthRoleGetRequest{Role: "r"}))(t); len(usage.LimitsIn(role.Perm)) != 1 {
		t.Errorf("the role has %v", role.Perm)
	}
	// The first limit is consistent, the next two replace the limits of a prefix, and the last is
	// from a later version.
	for _, key := range []string{"keys=10:a/b/", "bytes=40:a/", "keys=99:a/", "future=0:"} {
		testkit.Must(t, u.grantLimit(u.root, "r", "kvd-limit:"+key))
	}
}

func TestKeysUnderAPrefixAreLimited(t *testing.T) {
	u := serveUsers(t, Options{})
	const limit = `keys=2 below "a/" of role "r"`
	u.limit("r", usage.Keys, 2, "a/")
	testkit.Must(t, u.put(u.root, "a/1", 1)) // A key counts no matter which user wrote it.
	testkit.Must(t, u.put(u.ann, "a/2", 1))
	err := u.put(u.ann, "a/3", 1)
	if wantLimit(t, err, limit); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("the code is %v", status.Code(err))
	}
	kv := pb.NewKVClient(u.conn)
	nested := &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Failure: []*pb.RequestOp{putOp("a/3", nil, 0)}}}}
	_, err = kv.Txn(u.ann, &pb.TxnRequest{Success: []*pb.RequestOp{nested}})
	wantLimit(t, err, limit)
	wantLimit(t, u.conn.Invoke(u.ann, "/v3lockpb.Lock/Lock", &pb.RangeRequest{Key: []byte("a/lock")}, &pb.StatusResponse{}), limit)
	_, err = pb.NewKVClient(u.member.server.Local()).Put(u.ann, &pb.PutRequest{Key: []byte("a/3")})
	wantLimit(t, err, limit)

	testkit.Must(t, u.put(u.ann, "a/2", 9))
	testkit.Must(t, u.put(u.ann, "a-elsewhere", 1))
	testkit.Must(t, u.put(u.root, "a/3", 1))
	testkit.Must(t, u.put(u.ann, "a/3", 1)) // An update succeeds even beyond the limit.
	testkit.Value(kv.DeleteRange(u.ann, &pb.DeleteRangeRequest{Key: []byte("a/2"), RangeEnd: []byte("a/4")}))(t)
	testkit.Value(kv.Txn(u.ann, &pb.TxnRequest{Success: []*pb.RequestOp{putOp("a/4", nil, 0)}, Failure: []*pb.RequestOp{putOp("a/5", nil, 0)}}))(t)
}

func TestConcurrentPutsDoNotExceedALimit(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Keys, 10, "a/")
	var writers sync.WaitGroup
	var accepted atomic.Int64
	for i := range 100 {
		writers.Go(func() {
			if u.put(u.ann, fmt.Sprint("a/", i), 1) == nil {
				accepted.Add(1)
			}
		})
	}
	writers.Wait()
	for i := 100; u.put(u.ann, fmt.Sprint("a/", i), 1) == nil && i < 200; i++ {
		accepted.Add(1)
	}
	if n := accepted.Load(); n != 10 {
		t.Errorf("%d keys were accepted, want 10", n)
	}
}

func TestShrinkingWritesSucceedAtAByteLimit(t *testing.T) {
	u := serveUsers(t, Options{})
	const limit = `bytes=1000 below "a" of role "r"`
	u.limit("r", usage.Bytes, 1000, "a")
	testkit.Must(t, u.put(u.ann, "a1", 600))
	wantLimit(t, u.put(u.ann, "a2", 400), limit)
	testkit.Must(t, u.put(u.ann, "a1", 900))
	testkit.Must(t, u.put(u.root, "a2", 5000))
	wantLimit(t, u.put(u.ann, "a1", 901), limit)
	testkit.Must(t, u.put(u.ann, "a1", 900))
	testkit.Must(t, u.put(u.ann, "a2", 10))
	testkit.Must(t, u.put(u.ann, "a1", 901))
}

func TestLimitsOfAllRolesApplyUntilTheRoleIsRemoved(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Keys, 2, "a")
	testkit.Value(u.users.RoleAdd(u.root, &pb.AuthRoleAddRequest{Name: "small"}))(t)
	u.limit("small", usage.Keys, 1, "a")
	for _, user := range []string{"ann", "root"} {
		testkit.Value(u.users.UserGrantRole(u.root, &pb.AuthUserGrantRoleRequest{User: user, Role: "small"}))(t)
	}
	testkit.Must(t, u.put(u.ann, "a1", 1))
	wantLimit(t, u.put(u.ann, "a2", 1), `keys=1 below "a" of role "small"`)

	stored := []byte(usage.Limit{Kind: usage.Keys, Value: 1, Prefix: "a"}.Key())
	_, lifted := u.users.RoleRevokePermission(u.ann, &pb.AuthRoleRevokePermissionRequest{Role: "small", Key: stored})
	_, read := pb.NewKVClient(u.conn).Range(u.ann, &pb.RangeRequest{Key: stored})
	u.limit("small", usage.Keys, 0, "b")
	for what, err := range map[string]error{"lifting it": lifted, "reading its key": read, "a put without permission": u.put(u.ann, "b", 1)} {
		if status.Convert(err).Message() != textDenied {
			t.Errorf("%s: %v", what, err)
		}
	}
	testkit.Must(t, u.put(u.root, "b", 1))

	testkit.Value(u.users.RoleDelete(u.root, &pb.AuthRoleDeleteRequest{Role: "small"}))(t)
	testkit.Value(u.users.RoleAdd(u.root, &pb.AuthRoleAddRequest{Name: "small"}))(t)
	testkit.Value(u.users.UserGrantRole(u.root, &pb.AuthUserGrantRoleRequest{User: "ann", Role: "small"}))(t)
	testkit.Must(t, u.put(u.ann, "a2", 1))
	wantLimit(t, u.put(u.ann, "a3", 1), `keys=2 below "a" of role "r"`)
}

func TestWriteRateLimitDoesNotApplyToDeletes(t *testing.T) {
	u := serveUsers(t, Options{MaxTxnOps: 1000})
	const limit = `writes-per-second=1 of role "r"`
	u.limit("r", usage.Writes, 1, "")
	txn, kv := &pb.TxnRequest{}, pb.NewKVClient(u.conn)
	for i := range 1000 { // 1000 seconds' worth of writes
		txn.Success = append(txn.Success, putOp(fmt.Sprint("a", i), nil, 0))
	}
	testkit.Value(kv.Txn(u.ann, txn))(t)
	wantLimit(t, u.put(u.ann, "a", 1), limit)
	_, err := pb.NewLeaseClient(u.conn).LeaseGrant(u.ann, &pb.LeaseGrantRequest{TTL: 60})
	wantLimit(t, err, limit)
	testkit.Value(kv.DeleteRange(u.ann, &pb.DeleteRangeRequest{Key: []byte("a1")}))(t)
	testkit.Value(kv.Txn(u.ann, &pb.TxnRequest{Success: []*pb.RequestOp{deleteOp("a2")}}))(t)
}

func TestConnectionsOfAUserAreLimited(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Connections, 1, "")
	get := func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("a")})
		return err
	}
	first, second := u.dial(), u.dial()
	testkit.Must(t, get(u.ann, first))
	wantLimit(t, get(u.ann, second), `connections=1 of role "r"`)
	wantLimit(t, watchEnds(u.ann, second), `connections=1 of role "r"`)
	for _, ctx := range []context.Context{u.root, u.ann} { // as through a proxy
		testkit.Must(t, get(ctx, first))
	}
	first.Close()
	testkit.Eventually(t, "the second connection is accepted", func() bool { return get(u.ann, second) == nil })
}

// createWatchers creates watchers until one is rejected, and returns their number and the reason.
func createWatchers(t *testing.T, stream pb.Watch_WatchClient, key string) (n int, reason error) {
	t.Helper()
	for ; n < 1000; n++ {
		testkit.Must(t, stream.Send(watchRequest(key, "")))
		if r := testkit.Value(stream.Recv())(t); r.Canceled {
			return n, fmt.Errorf("%s", r.CancelReason)
		}
	}
	return n, nil
}

func TestWatchesOfAUserAreLimited(t *testing.T) {
	u := serveUsers(t, Options{})
	const limit = `watches=2 of role "r"`
	u.limit("r", usage.Watches, 2, "")
	w := &watchClient{t: t, stream: testkit.Value(pb.NewWatchClient(u.conn).Watch(u.ann))(t)}
	n, err := createWatchers(t, w.stream, "a")
	if wantLimit(t, err, limit); n != 2 {
		t.Errorf("%d watchers", n)
	}
	wantLimit(t, callOnce(u.ann, t, u.conn, "v3electionpb.Election", "Observe"), limit)
	w.cancel(0)
	testkit.Value(w.stream.Recv())(t)
	if n, _ := createWatchers(t, w.stream, "a"); n != 1 {
		t.Errorf("%d more watchers after one was cancelled", n)
	}
}

func TestLeasesOfAUserAreLimited(t *testing.T) {
	u := serveUsers(t, Options{})
	const limit = `leases=1 of role "r"`
	u.limit("r", usage.Leases, 1, "")
	leases := pb.NewLeaseClient(u.conn)
	for range 2 {
		id := testkit.Value(leases.LeaseGrant(u.ann, &pb.LeaseGrantRequest{TTL: 60}))(t).ID
		_, err := leases.LeaseGrant(u.ann, &pb.LeaseGrantRequest{TTL: 60})
		wantLimit(t, err, limit)
		wantLimit(t, callOnce(u.ann, t, u.conn, "v3lockpb.Lock", "Lock"), limit)
		testkit.Value(leases.LeaseRevoke(u.root, &pb.LeaseRevokeRequest{ID: id}))(t)
	}
}

// putMany puts n keys in one transaction.
func (u *withUsers) putMany(n int) {
	txn := &pb.TxnRequest{}
	for i := range n {
		txn.Success = append(txn.Success, putOp(fmt.Sprint("a", i), nil, 0))
	}
	testkit.Value(pb.NewKVClient(u.conn).Txn(u.ann, txn))(u.t)
}

func TestRateLimitThrottlesAWriter(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Writes, 100, "")
	began := time.Now()
	u.putMany(128)
	testkit.Value(pb.NewLeaseClient(u.conn).LeaseGrant(u.ann, &pb.LeaseGrantRequest{TTL: 60}))(t)
	for range 21 {
		testkit.Must(t, u.put(u.ann, "a", 1))
	}
	if took := time.Since(began); took < time.Second/2 {
		t.Errorf("150 writes took %v", took)
	}
}

func TestAWriteIsRejectedIfItsDeadlineIsTooCloseToWait(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Writes, 1, "")
	u.putMany(5)
	ctx, cancel := context.WithTimeout(u.ann, 4*time.Second)
	defer cancel()
	err := u.put(ctx, "a", 1)
	if wantLimit(t, err, `writes-per-second=1 of role "r"`); !apierror.IsRateLimit(err) {
		t.Errorf("clients do not recognize the rate limit in %v", err)
	}
}

func TestAPrefixCannotMakeAnotherLimitLookLikeARateLimit(t *testing.T) {
	u := serveUsers(t, Options{})
	const prefix = "a/writes-per-second=1"
	u.limit("r", usage.Keys, 1, prefix)
	testkit.Must(t, u.put(u.ann, prefix+"/1", 1))
	err := u.put(u.ann, prefix+"/2", 1)
	if wantLimit(t, err, `keys=1 below "`+prefix+`" of role "r"`); apierror.IsRateLimit(err) {
		t.Errorf("clients would retry after %v", err)
	}
}

func TestThrottledWriteDoesNotDelayOtherCallers(t *testing.T) {
	u := serveUsers(t, Options{})
	u.limit("r", usage.Writes, 1, "")
	u.putMany(4)
	testkit.Must(t, u.put(u.root, "b", 1)) // With several writers, large writes are queued.
	limiter := &u.member.server.accounts.ofUser("ann").writes
	now := time.Now()
	backlog := func() time.Duration {
		wait, _ := limiter.Reserve(0, time.Second, time.Hour, now) // takes no token
		return wait
	}
	before := backlog()
	ctx, cancel := context.WithCancel(u.ann)
	defer cancel()
	ended := make(chan error, 2)
	go func() { ended <- u.put(ctx, "a-large", 2*bigWriteBytes) }()
	go func() {
		_, err := pb.NewLeaseClient(u.conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})
		ended <- err
	}()
	testkit.Eventually(t, "two writes that wait", func() bool { return backlog()-before == 2*time.Second })
	testkit.Must(t, u.put(u.root, "b", 2*bigWriteBytes))
	if len(ended) > 0 {
		t.Errorf("a write has ended first: %v", <-ended)
	}
	cancel()
	testkit.Eventually(t, "the refund", func() bool { return backlog() == before })
}
