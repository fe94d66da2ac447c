package api

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

var healthRPCs = []string{rpc.HealthCheck, rpc.HealthList, rpc.HealthWatch}

// neverJoined returns a starting member that knows only the initial members, including itself.
func neverJoined(t *testing.T) *fakeMember {
	s := newUnknownMember(t)
	s.starting = true
	s.join("a")
	s.add(member.Member{ID: fakeMemberID, Name: "solo", PeerURLs: []string{"http://127.0.0.1:1"}})
	return s
}

// restarted returns a starting member that has joined its cluster before.
func restarted(t *testing.T) *fakeMember {
	s := newFakeMember(t)
	s.starting = true
	s.join("a")
	return s
}

// callWith sends one request to any RPC, and returns the error of the first response.
func callWith(ctx context.Context, conn grpc.ClientConnInterface, name string, request proto.Message) error {
	ctx, cancel := context.WithTimeout(ctx, testkit.Timeout)
	defer cancel()
	if rpc.MethodOf(name).Kind == rpc.Unary {
		return conn.Invoke(ctx, name, request, &emptypb.Empty{})
	}
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, name)
	if err != nil {
		return err
	}
	// Errors of sending are returned by receiving.
	_ = stream.SendMsg(request)
	_ = stream.CloseSend()
	return stream.RecvMsg(&emptypb.Empty{})
}

// requestFor returns a request that is serializable or linearizable, if the RPC offers that choice.
func requestFor(name string, serializable bool) proto.Message {
	get := &pb.RangeRequest{Key: []byte("a"), Serializable: serializable}
	switch name {
	case rpc.Range, rpc.RangeStream:
		return get
	case rpc.Txn:
		return &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp(get)}}
	case rpc.MemberList:
		return &pb.MemberListRequest{Linearizable: !serializable}
	case rpc.MemberAdd:
		return &pb.MemberAddRequest{PeerURLs: []string{"http://b:1"}}
	case rpc.MemberUpdate:
		return &pb.MemberUpdateRequest{ID: fakeMemberID, PeerURLs: []string{"http://b:1"}}
	case rpc.Alarm:
		return &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}
	case rpc.LeaseTimeToLive:
		return &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true}
	case rpc.Leader, rpc.Observe:
		return &pb.RangeRequest{Key: []byte("a")} // The first field is the name.
	}
	return &emptypb.Empty{}
}

func dialTarget(t *testing.T, target string, options ...grpc.DialOption) *grpc.ClientConn {
	conn := testkit.Value(grpc.NewClient(target, append(options, grpc.WithTransportCredentials(insecure.NewCredentials()))...))(t)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// isolated returns a restarted member that finds no leader.
func isolated(t *testing.T) *fakeMember {
	s := restarted(t)
	s.leader.Store(0)
	return s
}

// memoryListener accepts connections that do not keep simulated time from passing, but claim to use TCP.
type memoryListener struct {
	*bufconn.Listener
	accepted atomic.Int32
}

type memoryConn struct{ net.Conn }

func (l *memoryListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	l.accepted.Add(1)
	return memoryConn{conn}, err
}

func (memoryConn) LocalAddr() net.Addr { return &net.TCPAddr{} }

// A memoryCluster serves members in simulated time. All its clients have the same address.
type memoryCluster struct {
	t         *testing.T
	endpoints []string
	listeners []*memoryListener
}

// serveInMemory returns when the members have had the time to enter recovery mode.
func serveInMemory(t *testing.T, members ...*fakeMember) *memoryCluster {
	c := &memoryCluster{t: t}
	for i, s := range members {
		c.endpoints = append(c.endpoints, fmt.Sprintf("m%d:1", i))
		c.listeners = append(c.listeners, &memoryListener{Listener: bufconn.Listen(1 << 20)})
		servingOn(t, c.listeners[i], "passthrough:///unused", s, s.services(s, Options{}, slog.New(slog.DiscardHandler)))
	}
	time.Sleep(5 * time.Second)
	return c
}

func (c *memoryCluster) dialer() grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, endpoint string) (net.Conn, error) {
		return c.listeners[slices.Index(c.endpoints, endpoint)].DialContext(ctx)
	})
}

// dial returns a plain gRPC client of the first member.
func (c *memoryCluster) dial() *grpc.ClientConn {
	return dialTarget(c.t, "passthrough:///"+c.endpoints[0], c.dialer())
}

// call sends one request to the first member, as a tool does.
func (c *memoryCluster) call(ctx context.Context, name string, request proto.Message) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	conn := c.dial()
	defer conn.Close()
	return callWith(ctx, conn, name, request)
}

// client returns etcd's client with all endpoints.
func (c *memoryCluster) client(options ...grpc.DialOption) *clientv3.Client {
	config := clientv3.Config{Endpoints: c.endpoints, Logger: zap.NewNop(), DialOptions: append(options, c.dialer())}
	client := testkit.Value(clientv3.New(config))(c.t)
	c.t.Cleanup(func() { client.Close() })
	return client
}

func timedOut(err error) bool { return status.Code(err) == codes.DeadlineExceeded }

func TestAStartingMemberSendsNothingExceptForRecovery(t *testing.T) {
	for what, c := range map[string]struct {
		member   func(*testing.T) *fakeMember
		leader   uint64
		settings []http2.Setting
	}{
		"has a leader":    {restarted, 7, nil},
		"never joined":    {neverJoined, 0, nil},
		"only voter":      {func(t *testing.T) *fakeMember { return newFakeMember(t) }, 0, nil},
		"another library": {restarted, 0, []http2.Setting{{ID: http2.SettingEnablePush}}},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := c.member(t)
			s.starting = true
			s.leader.Store(c.leader)
			conn := testkit.Value(serveInMemory(t, s).listeners[0].Dial())(t)
			defer conn.Close()
			testkit.Value(conn.Write([]byte(http2.ClientPreface)))(t)
			frames := http2.NewFramer(conn, conn)
			testkit.Must(t, frames.WriteSettings(c.settings...))
			began := time.Now()
			defer time.AfterFunc(time.Minute, s.server.OpenGate).Stop()
			if f, err := frames.ReadFrame(); err != nil || time.Since(began) != time.Minute {
				t.Errorf("%s: %v and %v after %v", what, f, err, time.Since(began))
			}
		})
	}
}

// Each call follows the previous one at once, also after a failure, while an application waits.
func TestRecoveryModeServesOnlyExemptRequests(t *testing.T) {
	ownState := slices.Concat(healthRPCs, []string{rpc.Status, rpc.Snapshot, rpc.Hash, rpc.HashKV, rpc.Usage, rpc.Defragment})
	for what, c := range map[string]struct {
		serializable bool
		hasLeader    string
		served       []string
	}{
		"serializable":   {true, "false", slices.Concat(ownState, []string{rpc.Range, rpc.RangeStream, rpc.Txn, rpc.MemberList})},
		"linearizable":   {false, "false", ownState},
		"require leader": {true, "true", nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := isolated(t)
			cluster := serveInMemory(t, s)
			go cluster.client().Get(t.Context(), "k")
			time.Sleep(1010 * time.Millisecond)
			ctx := metadata.AppendToOutgoingContext(t.Context(), requireLeaderKey, c.hasLeader)
			for _, name := range slices.Sorted(maps.Keys(s.server.dispatcher.handlers)) {
				err := cluster.call(ctx, name, requestFor(name, c.serializable))
				if c.hasLeader == "true" && slices.Contains(healthRPCs, name) && errors.Is(err, errNoLeader) {
					continue
				}
				if name == rpc.Watch && status.Code(err) == codes.Unavailable {
					time.Sleep(2 * time.Second) // Unlike etcd's client, this one has not reconnected.
				} else if served := slices.Contains(c.served, name); served && err != nil || !served && !timedOut(err) {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			}
		})
	}
}

func TestAStalledToolDoesNotMissItsVisit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := testkit.Value(serveInMemory(t, isolated(t)).listeners[0].Dial())(t)
		defer conn.Close()
		testkit.Value(conn.Write([]byte(http2.ClientPreface)))(t)
		frames := http2.NewFramer(conn, conn)
		testkit.Must(t, frames.WriteSettings())
		testkit.Value(frames.ReadFrame())(t)
		testkit.Must(t, frames.WriteSettingsAck())
		time.Sleep(3 * time.Second)
		resumed := time.Now()
		for {
			f := testkit.Value(frames.ReadFrame())(t).Header()
			if f.Type == http2.FrameGoAway {
				break
			}
			if f.Type == http2.FrameSettings && !f.Flags.Has(http2.FlagSettingsAck) {
				testkit.Must(t, frames.WriteSettingsAck())
			}
		}
		if left := time.Since(resumed); left < visitTime/2 || left > visitTime {
			t.Errorf("the visit ended %v after the stall", left)
		}
	})
}

func TestAClientThatMonitorsHealthKeepsItsConnection(t *testing.T) {
	for name, hasLeader := range map[string]string{rpc.HealthWatch: "false", rpc.HealthCheck: "true"} {
		synctest.Test(t, func(t *testing.T) {
			cluster := serveInMemory(t, isolated(t))
			conn := cluster.dial()
			ctx := metadata.AppendToOutgoingContext(t.Context(), requireLeaderKey, hasLeader)
			for range 3 {
				if err := callWith(ctx, conn, name, &emptypb.Empty{}); timedOut(err) {
					t.Errorf("%s: %v", name, err)
				}
				time.Sleep(2 * time.Second)
			}
			if n := cluster.listeners[0].accepted.Load(); n != 1 {
				t.Errorf("%s: the client has connected %d times", name, n)
			}
		})
	}
}

func TestAProxyIsServedBesideItsWritesInRecoveryMode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proxy := rpc.NewClient(rpc.ClientOptions{Authority: "m", Dial: serveInMemory(t, isolated(t)).listeners[0].DialContext})
		defer proxy.Close()
		for _, name := range []string{rpc.Put, rpc.Authenticate, rpc.Watch, rpc.Range} {
			for _, exempt := range []string{rpc.Status, rpc.Range} {
				testkit.Must(t, callWith(t.Context(), proxy, exempt, requestFor(exempt, true)))
			}
			began := time.Now()
			err := callWith(t.Context(), proxy, name, requestFor(name, false))
			if status.Convert(err).Message() != "there is no connection available" || time.Since(began) > 0 {
				t.Errorf("%s: %v after %v", name, err, time.Since(began))
			}
		}
	})
}

// gRPC itself retries a request only once, and only up to 256 KiB.
func TestALargeWriteMovesToAnotherMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := serveInMemory(t, isolated(t), newFakeMember(t)).client()
		for range 12 {
			testkit.Value(client.Put(t.Context(), "k", strings.Repeat("v", 300<<10)))(t)
			time.Sleep(73 * time.Millisecond)
		}
	})
}

func TestAnIsolatedMemberDelaysAWriteOfEtcdsClientByAboutASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := serveInMemory(t, isolated(t), newFakeMember(t)).client()
		var slowest time.Duration
		for range 12 {
			began := time.Now()
			testkit.Value(client.Put(t.Context(), "k", "v"))(t)
			slowest = max(slowest, time.Since(began))
			time.Sleep(73 * time.Millisecond)
		}
		if slowest.Round(time.Second) != time.Second {
			t.Errorf("the slowest write took %s", slowest)
		}
	})
}

func TestAWriteOutlastsManyVisits(t *testing.T) {
	for _, size := range []int{1, 300 << 10} {
		synctest.Test(t, func(t *testing.T) {
			members := []*fakeMember{isolated(t), isolated(t), isolated(t)}
			quickly := grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: time.Second, MaxDelay: time.Second}, MinConnectTimeout: time.Second}
			client := serveInMemory(t, members...).client(grpc.WithConnectParams(quickly))
			defer time.AfterFunc(90*time.Second, func() {
				for _, s := range members {
					s.leader.Store(fakeMemberID)
					s.server.OpenGate()
				}
			}).Stop()
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Second)
			defer cancel()
			if r := testkit.Value(client.Put(ctx, "k", strings.Repeat("v", size)))(t); r.Header.Revision != 2 {
				t.Errorf("the revision is %d", r.Header.Revision)
			}
		})
	}
}

func TestAnOperatorIsServedUntilTheMemberHasALeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := isolated(t)
		conn := serveInMemory(t, s).dial()
		for range 2 { // kvctl doctor sends these requests.
			r := testkit.Value(pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{}))(t)
			testkit.Contains(t, fmt.Sprint(r.Errors), "has not caught up")
			if err := callWith(t.Context(), conn, rpc.Alarm, &pb.AlarmRequest{}); !timedOut(err) {
				t.Errorf("the alarms: %v", err)
			}
		}
		s.leader.Store(7)
		for _, name := range []string{rpc.Status, rpc.Snapshot, rpc.Range} {
			if callWith(t.Context(), conn, name, requestFor(name, true)) == nil {
				t.Errorf("%s was served", name)
			}
		}
	})
}

func TestInProcessRequestsGetOldKeysOnlyInRecoveryMode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		alone, follower, recovering := newFakeMember(t), restarted(t), isolated(t)
		alone.starting = true
		alone.leader.Store(0)
		serveInMemory(t, alone, follower, recovering)
		for i, s := range []*fakeMember{alone, follower, recovering} {
			testkit.Must(t, callWith(t.Context(), s.server.Local(), rpc.Status, &pb.StatusRequest{}))
			for _, name := range []string{rpc.Range, rpc.Snapshot} {
				if err := callWith(t.Context(), s.server.Local(), name, requestFor(name, true)); (err == nil) != (s == recovering) {
					t.Errorf("member %d: %s: %v", i, name, err)
				}
			}
		}
	})
}

// The JSON gateway and the web UI use this connection.
func TestInProcessRequestsWaitUntilTheMemberHasCaughtUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := neverJoined(t)
		server := s.services(s, Options{}, slog.New(slog.DiscardHandler))
		for name := range server.dispatcher.handlers {
			err := callWith(t.Context(), server.Local(), name, requestFor(name, true))
			if waited := status.Code(err) == codes.DeadlineExceeded; waited == slices.Contains(healthRPCs, name) {
				t.Errorf("%s: %v", name, err)
			}
		}
		time.AfterFunc(time.Second, server.OpenGate)
		put(t, pb.NewKVClient(server.Local()), "k", "v")
	})
}

func TestAUnixSocketServesDiagnosisAndHoldsOtherRequestsUntilShutdown(t *testing.T) {
	t.Parallel()
	s := neverJoined(t)
	server := s.services(s, Options{Grace: time.Hour}, slog.New(slog.DiscardHandler))
	path := "@" + filepath.Base(testkit.FreeAddress(t))
	l := testkit.Value(net.Listen("unix", path))(t)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended, held := make(chan error, 1), make(chan error, 1)
	go func() { ended <- server.Run(ctx, l) }()
	conn := dialTarget(t, "unix-abstract:"+path[1:])
	go func() { held <- callWith(t.Context(), conn, rpc.Range, requestFor(rpc.Range, true)) }()
	awaitRequests(t, s, rpc.Range, 1, func() {})
	testkit.Must(t, callWith(t.Context(), conn, rpc.Status, &pb.StatusRequest{}))
	testkit.Must(t, callWith(t.Context(), conn, rpc.MemberList, &pb.MemberListRequest{}))
	stop()
	if err := testkit.Receive(t, "the response", held); !errors.Is(err, errStopped) {
		t.Errorf("got %v", err)
	}
	testkit.Must(t, testkit.Receive(t, "the end of Run", ended))
}

// awaitRequests waits until a member has seen n calls of an RPC. It runs send in the meantime.
func awaitRequests(t *testing.T, s *fakeMember, name string, n uint64, send func()) {
	t.Helper()
	all := s.server.metrics.calls.fresh
	counters := all[slices.IndexFunc(all, func(c *methodCounters) bool { return "/"+c.service+"/"+c.name == name })]
	testkit.Eventually(t, "calls of "+name, func() bool {
		send()
		return counters.started.Load() >= n
	})
}

// applicationRequests returns requests of each kind. The members must have lease 1.
func applicationRequests() map[string]func(context.Context, *clientv3.Client) error {
	return map[string]func(context.Context, *clientv3.Client) error{
		"put": func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Put(ctx, "k", "v")
			return err
		},
		"get": func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Get(ctx, "k")
			return err
		},
		"renewal": func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.KeepAliveOnce(ctx, 1)
			return err
		},
	}
}

func withLease(t *testing.T, s *fakeMember) *fakeMember {
	testkit.Value(s.apply(state.Entry{Request: &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 1, TTL: 600}}}))(t)
	return s
}

func TestAClientWithOtherEndpointsLosesNothingAndStaysAway(t *testing.T) {
	for what, send := range applicationRequests() {
		synctest.Test(t, func(t *testing.T) {
			cluster := serveInMemory(t, isolated(t), withLease(t, newFakeMember(t)))
			client, delayed := cluster.client(), 0
			for range 600 {
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				began := time.Now()
				if err := send(ctx, client); err != nil {
					t.Errorf("%s: %v", what, err)
				}
				cancel()
				if time.Since(began) > 50*time.Millisecond {
					delayed++
				}
				time.Sleep(73 * time.Millisecond)
			}
			if n := cluster.listeners[0].accepted.Load(); delayed != 1 || n > 4 {
				t.Errorf("%s: %d requests were delayed, and the client has connected %d times", what, delayed, n)
			}
		})
	}
}

func TestAWaitingClientIsServedOnceAndDoesNotReconnectInALoop(t *testing.T) {
	for what, send := range applicationRequests() {
		synctest.Test(t, func(t *testing.T) {
			members := []*fakeMember{withLease(t, isolated(t)), withLease(t, isolated(t)), withLease(t, isolated(t))}
			cluster := serveInMemory(t, members...)
			client, done := cluster.client(), make(chan error, 1)
			go func() { done <- send(t.Context(), client) }()
			time.Sleep(3 * time.Minute)
			if n := cluster.listeners[0].accepted.Load(); n > 11 {
				t.Errorf("%s: the client has connected %d times", what, n)
			}
			for _, s := range members {
				s.leader.Store(fakeMemberID)
				s.server.OpenGate()
			}
			err := <-done
			synctest.Wait()
			var writes int64
			for _, s := range members {
				writes += s.View().Keys.Revision() - 1
			}
			if err != nil || writes > 1 {
				t.Errorf("%s: %v after %d writes", what, err, writes)
			}
		})
	}
}

// The watcher of etcd's client does not work in simulated time.
func TestAWatchOutlastsMembersInRecoveryMode(t *testing.T) {
	t.Parallel()
	members := []*fakeMember{isolated(t), isolated(t), isolated(t)}
	config := clientv3.Config{Logger: zap.NewNop()}
	for _, s := range members {
		config.Endpoints = append(config.Endpoints, serve(t, s, Options{Election: 50 * time.Millisecond}).Target())
	}
	var watches sync.WaitGroup
	awaitRequests(t, members[0], rpc.Watch, 2, func() {
		client := testkit.Value(clientv3.New(config))(t)
		watches.Go(func() {
			defer client.Close()
			if r := <-client.Watch(clientv3.WithRequireLeader(t.Context()), "k", clientv3.WithCreatedNotify()); !r.Created {
				t.Errorf("the watch was not created: %v", r.Err())
			}
		})
		time.Sleep(visitTime)
	})
	time.Sleep(2 * readHold)
	for _, s := range members {
		s.leader.Store(fakeMemberID)
		testkit.Eventually(t, "the member notices the leader", func() bool { return !s.server.gate.leaderless.Load() })
		s.server.OpenGate()
	}
	watches.Wait()
}

// The client may have sent the write elsewhere. This one ignores the GOAWAY, as if it were in transit.
func TestAWriteThatWasHandedBackNeverTakesEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := isolated(t)
		conn := testkit.Value(serveInMemory(t, s).listeners[0].Dial())(t)
		defer conn.Close()
		testkit.Value(conn.Write([]byte(http2.ClientPreface)))(t)
		frames := http2.NewFramer(conn, conn)
		testkit.Must(t, frames.WriteSettings())
		var header bytes.Buffer
		for _, f := range [][2]string{
			{":method", "POST"}, {":scheme", "http"}, {":path", rpc.Put}, {":authority", "m"}, {"content-type", "application/grpc"},
		} {
			testkit.Must(t, hpack.NewEncoder(&header).WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}))
		}
		for _, id := range []uint32{1, 3} {
			testkit.Must(t, frames.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: header.Bytes(), EndHeaders: true}))
		}
		request := []byte("\x00\x00\x00\x00\x03\x0a\x01k")
		testkit.Must(t, frames.WriteData(1, true, request))
		for {
			if f, ok := testkit.Value(frames.ReadFrame())(t).(*http2.GoAwayFrame); ok && f.LastStreamID == 0 {
				break
			}
		}
		s.leader.Store(fakeMemberID)
		s.server.OpenGate()
		testkit.Must(t, frames.WriteData(3, true, request))
		synctest.Wait()
		if got := s.View().Keys.Revision(); got != 1 {
			t.Errorf("the revision is %d", got)
		}
	})
}

func TestAPlainGRPCClientSeesNoFailureWhileAMemberStarts(t *testing.T) {
	for _, policy := range []string{"round_robin", "pick_first"} {
		synctest.Test(t, func(t *testing.T) {
			starting := isolated(t)
			starting.refuse = errors.New("no quorum")
			cluster := serveInMemory(t, starting, newFakeMember(t))
			r := manual.NewBuilderWithScheme("members")
			r.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: cluster.endpoints[0]}, {Addr: cluster.endpoints[1]}}})
			balancing := grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy":"` + policy + `"}`)
			conn := dialTarget(t, "members:", cluster.dialer(), grpc.WithResolvers(r), balancing)
			for range 300 {
				put(t, pb.NewKVClient(conn), "k", "v")
				time.Sleep(73 * time.Millisecond)
			}
		})
	}
}

func TestTheHealthServiceReportsWhetherTheMemberHasCaughtUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := isolated(t)
		health := healthpb.NewHealthClient(serveInMemory(t, s).dial())
		for _, want := range []string{"NOT_SERVING", "SERVING"} {
			if got := testkit.Value(health.Check(t.Context(), &healthpb.HealthCheckRequest{}))(t); got.Status.String() != want {
				t.Errorf("got %v, want %v", got.Status, want)
			}
			s.server.OpenGate()
		}
	})
}

func TestARestartedMemberHandsBackReadsThatFailOnStaleState(t *testing.T) {
	u := serveUsers(t, Options{})
	u.member.join("a")
	u.member.starting, u.member.refuse = true, errors.New("no quorum")
	u.member.leader.Store(0)
	known, _ := metadata.FromOutgoingContext(u.ann)
	synctest.Test(t, func(t *testing.T) {
		l := &memoryListener{Listener: bufconn.Listen(1 << 20)}
		cluster := &memoryCluster{t, []string{"m:1"}, []*memoryListener{l}}
		var running sync.WaitGroup
		t.Cleanup(running.Wait)
		running.Go(func() { u.member.services(u.member, Options{}, slog.New(slog.DiscardHandler)).Run(t.Context(), l) })
		// An operator's request is meant for this member, so it fails with the cause.
		if err := cluster.call(t.Context(), rpc.Status, &pb.StatusRequest{}); status.Convert(err).Message() != textEmpty {
			t.Errorf("Status without a token: %v", err)
		}
		for what, c := range map[string]struct {
			token    metadata.MD
			key      string
			revision int64
			want     codes.Code
		}{
			"known token":      {known, "a", 0, codes.OK},
			"no token":         {nil, "a", 0, codes.DeadlineExceeded},
			"invalid token":    {metadata.Pairs(tokenKey, "abc"), "a", 0, codes.DeadlineExceeded},
			"later token":      {metadata.Pairs(tokenKey, "abc.999"), "a", 0, codes.DeadlineExceeded},
			"later permission": {known, "z", 0, codes.DeadlineExceeded},
			"later revision":   {known, "a", 99, codes.DeadlineExceeded},
		} {
			for _, name := range []string{rpc.Range, rpc.RangeStream} {
				request := &pb.RangeRequest{Key: []byte(c.key), Revision: c.revision, Serializable: true}
				if err := cluster.call(metadata.NewOutgoingContext(t.Context(), c.token), name, request); status.Code(err) != c.want {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			}
		}
	})
}

func TestARestartedMemberHandsBackReadsThatItsOldRoleOrAlarmForbids(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		corrupt, learner := restarted(t), newUnknownMember(t)
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: uint64(fakeMemberID), Alarm: pb.AlarmType_CORRUPT}
		testkit.Value(corrupt.Propose(t.Context(), &state.Request{Alarm: alarm}, nil))(t)
		learner.starting = true
		learner.join("a")
		learner.add(member.Member{ID: fakeMemberID, Name: "solo", ClientURLs: []string{"http://solo:1"}, Learner: true})
		for what, s := range map[string]*fakeMember{"corrupt": corrupt, "learner": learner} {
			s.leader.Store(0)
			cluster := serveInMemory(t, s)
			testkit.Must(t, cluster.call(t.Context(), rpc.Status, &pb.StatusRequest{}))
			for _, name := range []string{rpc.Txn, rpc.RangeStream} {
				if err := cluster.call(t.Context(), name, requestFor(name, true)); !timedOut(err) {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			}
		}
	})
}
