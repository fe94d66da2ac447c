package api

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"kvd/internal/credential"
	"kvd/internal/limit/usage"
	"kvd/internal/state/watch/eager"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// shortProbes makes the server close dead connections quickly. If it closes a live connection on a
// busy machine, the client reconnects.
func shortProbes(o Options) Options {
	o.KeepAlive.Timeout = 500 * time.Millisecond
	return o
}

// lossyLink dials connections that can be lost without the member noticing.
type lossyLink struct {
	t     *testing.T
	mu    sync.Mutex
	conns []*losableConn
}

type losableConn struct {
	net.Conn
	lost atomic.Bool
}

func (c *losableConn) Write(b []byte) (int, error) {
	if c.lost.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

func (c *losableConn) Close() error {
	if c.lost.Load() {
		return nil
	}
	return c.Conn.Close()
}

func (l *lossyLink) option() grpc.DialOption {
	l.t.Cleanup(func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, c := range l.conns {
			c.Conn.Close()
		}
	})
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
		if err != nil {
			return nil, err
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.conns = append(l.conns, &losableConn{Conn: conn})
		return l.conns[len(l.conns)-1], nil
	})
}

// lose makes the client give up its connections, which stay open and silent for the member.
func (l *lossyLink) lose() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range l.conns {
		c.lost.Store(true)
		c.SetReadDeadline(time.Now())
	}
}

// etcdClient returns etcd's client, logged in as ann.
func (u *withUsers) etcdClient(options ...grpc.DialOption) *clientv3.Client {
	c := testkit.Value(clientv3.New(clientv3.Config{
		Endpoints: []string{u.conn.Target()}, Username: "ann", Password: "annpw", DialOptions: options, Logger: zap.NewNop(), Context: u.t.Context(),
	}))(u.t)
	u.t.Cleanup(func() { c.Close() })
	return c
}

func watchTimes(t *testing.T, c *clientv3.Client, n int, options ...clientv3.OpOption) (all []clientv3.WatchChan) {
	for range n {
		all = append(all, c.Watch(t.Context(), "a", options...))
	}
	return all
}

// wantEvents puts the key that watchTimes watches, and waits until all watchers have delivered the
// event.
func (u *withUsers) wantEvents(all []clientv3.WatchChan) {
	u.t.Helper()
	testkit.Must(u.t, u.put(u.root, "a", 1))
	for i, watcher := range all {
		if r := testkit.Receive(u.t, "an event", watcher); len(r.Events) == 0 {
			u.t.Fatalf("watcher %d has ended: %v", i, r.Err())
		}
	}
}

// After a member fails, all of its clients log in at once to reopen their streams.
func TestWatchersResumeAfterALoginIsRejectedAsBusy(t *testing.T) {
	t.Parallel()
	u, link := serveUsers(t, Options{}), &lossyLink{t: t}
	var busy atomic.Bool
	rejectOneLogin := func(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if method == rpc.Authenticate && busy.Swap(false) {
			return toStatus(credential.ErrBusy)
		}
		return invoke(ctx, method, request, reply, conn, options...)
	}
	watchers := watchTimes(t, u.etcdClient(link.option(), grpc.WithChainUnaryInterceptor(rejectOneLogin)), 2)
	busy.Store(true)
	link.lose()
	testkit.Eventually(t, "a login is rejected", func() bool { return !busy.Load() })
	u.wantEvents(watchers)
}

func TestWatchersResumeBesideADeadConnection(t *testing.T) {
	for name, c := range map[string]struct {
		o     Options
		limit usage.Limit
	}{
		"watches":      {limit: usage.Limit{Kind: usage.Watches, Value: 10}},
		"connections":  {limit: usage.Limit{Kind: usage.Connections, Value: 1}},
		"max-watchers": {Options{MaxWatchers: 8}, usage.Limit{Kind: usage.Leases, Value: 1}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u, link := serveUsers(t, shortProbes(c.o)), &lossyLink{t: t}
			u.limit("r", c.limit.Kind, c.limit.Value, "")
			watchers := watchTimes(t, u.etcdClient(link.option()), 6)
			link.lose()
			u.wantEvents(watchers)
			testkit.Eventually(t, "the end of the dead connection", func() bool {
				ann := usageOf(u.root, t, u.conn, "ann")
				return ann.Watches == 6 && ann.Connections == 1
			})
		})
	}
}

func TestAResumingWatcherBeyondALimitIsNotCancelled(t *testing.T) {
	t.Parallel()
	u := serveUsers(t, shortProbes(Options{}))
	u.limit("r", usage.Watches, 2, "")
	link, other := &lossyLink{t: t}, u.etcdClient()
	watchTimes(t, other, 1)
	watchers := watchTimes(t, u.etcdClient(link.option()), 1)
	u.limit("r", usage.Watches, 1, "")
	link.lose()
	testkit.Eventually(t, "two attempts in vain", func() bool { return u.limitUsage(usage.Watches).Rejected >= 2 })
	if held := usageOf(u.root, t, u.conn, "ann").Watches; held > 1 {
		t.Errorf("ann has %d watchers", held)
	}
	other.Close()
	u.wantEvents(watchers)
}

func TestWatchersOfAnAbsentMemberMayExceedALimit(t *testing.T) {
	m := newFakeMember(t)
	m.join("b")
	u := serveUsersOf(t, m, m, Options{})
	u.limit("r", usage.Watches, 2, "")
	u.limit("r", usage.Connections, 1, "")
	stayed := watchTimes(t, u.etcdClient(), 2)
	client := u.etcdClient()
	moved := watchTimes(t, client, 2, clientv3.WithRev(1))
	u.wantEvents(append(stayed, moved...))
	if got := u.limitUsage(usage.Watches); got.Used != 4 || got.Rejected != 0 {
		t.Errorf("%+v", got)
	}
	r := testkit.Receive(t, "the rejection of a new watcher", watchTimes(t, client, 1)[0])
	wantLimit(t, r.Err(), `watches=2 of role "r"`)
}

func TestWatchersResumeOnlyUntilTheFirstPauseOfAStream(t *testing.T) {
	now := time.Now()
	phase := resumePhase{until: now.Add(resumeGap)}
	for i, step := range []struct {
		after    time.Duration
		revision int64
		want     bool
	}{{0, 0, false}, {resumeGap, 5, true}, {resumeGap, 5, true}, {resumeGap + 1, 5, false}, {0, 5, false}} {
		now = now.Add(step.after)
		if got := phase.includes(step.revision, now); got != step.want {
			t.Errorf("step %d: %v", i, got)
		}
		phase.extend(now, now)
	}
}

func TestADeadConnectionDoesNotRejectAWrite(t *testing.T) {
	t.Parallel()
	u, link := serveUsers(t, shortProbes(Options{})), &lossyLink{t: t}
	u.limit("r", usage.Connections, 1, "")
	testkit.Value(u.etcdClient(link.option()).Put(t.Context(), "a", "1"))(t)
	link.lose()
	testkit.Value(u.etcdClient().Put(t.Context(), "a", "2"))(t)
}

func TestDeadWatchersOfOtherCallersAreReleased(t *testing.T) {
	t.Parallel()
	u, link := serveUsers(t, shortProbes(Options{MaxWatchers: 3})), &lossyLink{t: t}
	conn := u.dial(link.option())
	createWatchers(t, testkit.Value(pb.NewWatchClient(conn).Watch(u.root))(t), "a")
	link.lose()
	u.wantEvents(watchTimes(t, u.etcdClient(), 3, clientv3.WithRev(1)))
	if root := usageOf(u.root, t, u.conn, "root"); root.Watches != 0 {
		t.Errorf("%+v", root)
	}
}

func TestAProxysConnectionCountsForAUserOnlyWhileInUse(t *testing.T) {
	t.Parallel()
	u := serveUsers(t, Options{})
	u.limit("r", usage.Connections, 2, "")
	get := func(conn *grpc.ClientConn) error {
		_, err := pb.NewKVClient(conn).Range(u.ann, &pb.RangeRequest{Key: []byte("a")})
		return err
	}
	agent := grpc.WithUserAgent(fmt.Sprint(eager.ProxyAgent, 1))
	testkit.Must(t, get(u.dial(agent)))
	stream := testkit.Value(pb.NewWatchClient(u.dial(agent)).Watch(u.ann))(t)
	testkit.Must(t, stream.Send(watchRequest("a", "")))
	testkit.Value(stream.Recv())(t)

	testkit.Must(t, get(u.dial()))
	ctx, cancel := context.WithTimeout(u.ann, 2*sharedIdle)
	defer cancel()
	if _, err := pb.NewKVClient(u.dial()).Range(ctx, &pb.RangeRequest{Key: []byte("a")}); err == nil {
		t.Error("a connection with a stream has given way")
	}
}
