package api

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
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
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/stats"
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

func wasRefused(err error) bool {
	return status.Code(err) == codes.Unavailable && strings.Contains(err.Error(), "REFUSED_STREAM")
}

func TestAMemberThatHasNotCaughtUpRefusesEveryRPCWithoutAnExemption(t *testing.T) {
	t.Parallel()
	empty := newUnknownMember(t)
	empty.starting = true
	ownState := slices.Concat(healthRPCs, []string{rpc.Status, rpc.Snapshot, rpc.Hash, rpc.HashKV, rpc.Usage, rpc.Defragment})
	serializable := slices.Concat(ownState, []string{rpc.Range, rpc.RangeStream, rpc.Txn, rpc.MemberList})
	var calls sync.WaitGroup
	defer calls.Wait()
	for what, c := range map[string]struct {
		member       *fakeMember
		serializable bool
		hasLeader    string
		served       []string
	}{
		"empty":                     {empty, true, "false", healthRPCs},
		"never joined":              {neverJoined(t), true, "false", healthRPCs},
		"restarted, serializable":   {restarted(t), true, "false", serializable},
		"restarted, linearizable":   {restarted(t), false, "false", ownState},
		"restarted, require leader": {restarted(t), true, "true", healthRPCs},
	} {
		target := serve(t, c.member, Options{}).Target()
		ctx := metadata.AppendToOutgoingContext(t.Context(), requireLeaderKey, c.hasLeader)
		for name := range c.member.server.dispatcher.handlers {
			conn := dialTarget(t, target)
			calls.Go(func() {
				err := callWith(ctx, conn, name, requestFor(name, c.serializable))
				if served := slices.Contains(c.served, name); served && err != nil || !served && !wasRefused(err) {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			})
		}
	}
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

func etcdClient(t *testing.T, endpoints ...string) *clientv3.Client {
	client := testkit.Value(clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}))(t)
	t.Cleanup(func() { client.Close() })
	return client
}

func TestEtcdsClientSeesNoFailureWhileTwoMembersStart(t *testing.T) {
	t.Parallel()
	ctx := clientv3.WithRequireLeader(t.Context())
	for name, send := range map[string]func(*clientv3.Client) error{
		rpc.Put: func(c *clientv3.Client) error {
			_, err := c.Put(ctx, "k", strings.Repeat("v", 300<<10)) // gRPC does not retry a request of this size.
			return err
		},
		rpc.Watch: func(c *clientv3.Client) error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			if r := <-clientv3.NewWatcher(c).Watch(ctx, "k", clientv3.WithCreatedNotify()); !r.Created || r.Err() != nil {
				return fmt.Errorf("the watch was not created: %w", r.Err())
			}
			return nil
		},
		rpc.LeaseKeepAlive: func(c *clientv3.Client) error {
			_, err := c.KeepAliveOnce(ctx, 1)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			first, second := restarted(t), neverJoined(t)
			first.leader.Store(0)
			first.refuse, second.refuse = errors.New("no quorum"), errors.New("no quorum")
			healthy := serve(t, newFakeMember(t), Options{})
			testkit.Value(pb.NewLeaseClient(healthy).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 1, TTL: 60}))(t)
			client := etcdClient(t, healthy.Target(), serve(t, first, Options{}).Target(), serve(t, second, Options{}).Target())
			for _, s := range []*fakeMember{first, second} {
				awaitRequests(t, s, name, 2, func() { testkit.Must(t, send(client)) })
			}
		})
	}
}

// slowRetries delays a client between reopening a refused stream and sending on it, as a busy machine can.
type slowRetries struct{ isRetry atomic.Bool }

func (*slowRetries) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }

func (*slowRetries) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (*slowRetries) HandleConn(context.Context, stats.ConnStats) {}

func (s *slowRetries) HandleRPC(_ context.Context, event stats.RPCStats) {
	switch event := event.(type) {
	case *stats.Begin:
		s.isRetry.Store(event.IsTransparentRetryAttempt)
	case *stats.OutHeader:
		if s.isRetry.Load() {
			time.Sleep(20 * time.Millisecond)
		}
	}
}

func TestStreamsOfASlowEtcdClientSurviveRepeatedRefusals(t *testing.T) {
	t.Parallel()
	for name, send := range map[string]func(context.Context, *clientv3.Client) error{
		rpc.Watch: func(ctx context.Context, c *clientv3.Client) error {
			if r := <-c.Watch(ctx, "k", clientv3.WithCreatedNotify()); !r.Created {
				return fmt.Errorf("the watch was not created: %w", r.Err())
			}
			return nil
		},
		rpc.LeaseKeepAlive: func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.KeepAliveOnce(ctx, 1)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := restarted(t)
			testkit.Value(s.Propose(t.Context(), &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 1, TTL: 600}}, nil))(t)
			client := testkit.Value(clientv3.New(clientv3.Config{
				Endpoints: []string{serve(t, s, Options{}).Target()}, Logger: zap.NewNop(),
				DialOptions: []grpc.DialOption{grpc.WithStatsHandler(&slowRetries{})},
			}))(t)
			defer client.Close()
			done := make(chan error, 1)
			go func() { done <- send(t.Context(), client) }()
			awaitRequests(t, s, name, 5, func() {
				if len(done) > 0 {
					t.Fatalf("the client gave up: %v", <-done)
				}
			})
			s.server.OpenGate()
			testkit.Must(t, testkit.Receive(t, "the response", done))
		})
	}
}

// memoryListener accepts connections that do not keep simulated time from passing, but claim to use TCP.
type memoryListener struct{ *bufconn.Listener }

type memoryConn struct{ net.Conn }

func (l memoryListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return memoryConn{conn}, err
}

func (memoryConn) LocalAddr() net.Addr { return &net.TCPAddr{} }

// The client must reach the healthy member within handshakeDelay, so the test uses simulated time.
func TestAPlainGRPCClientSeesNoFailureWhileAMemberStarts(t *testing.T) {
	for policy, refusals := range map[string]uint64{"round_robin": 2, "pick_first": 0} {
		synctest.Test(t, func(t *testing.T) {
			starting := restarted(t)
			starting.refuse = errors.New("no quorum")
			listeners := map[string]*bufconn.Listener{}
			dial := grpc.WithContextDialer(func(ctx context.Context, name string) (net.Conn, error) {
				return listeners[name].DialContext(ctx)
			})
			for name, s := range map[string]*fakeMember{"starting": starting, "healthy": newFakeMember(t)} {
				listeners[name] = bufconn.Listen(1 << 20)
				server := s.services(s, Options{}, slog.New(slog.DiscardHandler))
				servingOn(t, memoryListener{listeners[name]}, "passthrough:///"+name, s, server, dial)
			}
			r := manual.NewBuilderWithScheme("members")
			r.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: "starting"}, {Addr: "healthy"}}})
			balancing := grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy":"` + policy + `"}`)
			conn := dialTarget(t, "members:", dial, grpc.WithResolvers(r), balancing)
			awaitRequests(t, starting, rpc.Put, refusals, func() { put(t, pb.NewKVClient(conn), "k", "v") })
		})
	}
}

// etcd's client checks for due renewals every 500 ms. The refusal must not wait for the next one.
func TestAnIdleKeepAliveStreamIsRefusedPromptly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, l := restarted(t), bufconn.Listen(1<<20)
		server := s.services(s, Options{}, slog.New(slog.DiscardHandler))
		server.dispatcher.gate.firstRequestTimeout = firstRequestTimeout
		dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) })
		conn := servingOn(t, memoryListener{l}, "passthrough:///starting", s, server, dial)
		ctx := metadata.AppendToOutgoingContext(t.Context(), versionKey, "3.7")
		stream := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(ctx))(t)
		_ = stream.Context() // As in etcd's client, this call disables gRPC's retry.
		began := time.Now()
		if _, err := stream.Recv(); !wasRefused(err) || time.Since(began) > 250*time.Millisecond {
			t.Errorf("%v after %v", err, time.Since(began))
		}
	})
}

func TestAClientOfOneMemberWaitsUntilItHasCaughtUp(t *testing.T) {
	t.Parallel()
	s := restarted(t)
	conn := serve(t, s, Options{})
	wantHealth := func(want healthpb.HealthCheckResponse_ServingStatus) {
		t.Helper()
		if got := testkit.Value(healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{}))(t); got.Status != want {
			t.Errorf("the health service reports %v, want %v", got.Status, want)
		}
	}
	client, began, done := etcdClient(t, conn.Target()), time.Now(), make(chan error, 1)
	go func() {
		_, err := client.Put(t.Context(), "k", "v")
		done <- err
	}()
	awaitRequests(t, s, rpc.Put, 3, func() {})
	if took := time.Since(began); took < 3*handshakeDelay {
		t.Errorf("the client used three of its attempts within %v", took)
	}
	wantHealth(healthpb.HealthCheckResponse_NOT_SERVING)
	s.server.OpenGate()
	testkit.Must(t, testkit.Receive(t, "the response", done))
	wantHealth(healthpb.HealthCheckResponse_SERVING)
}

func TestTheOnlyMemberHoldsRequestsUntilItHasCaughtUp(t *testing.T) {
	t.Parallel()
	s := newFakeMember(t)
	s.starting = true
	conn := serve(t, s, Options{})
	ctx, cancel := context.WithTimeout(t.Context(), 3*handshakeDelay)
	defer cancel()
	if err := callWith(ctx, conn, rpc.Put, &pb.PutRequest{Key: []byte("k")}); status.Code(err) != codes.DeadlineExceeded {
		t.Errorf("got %v", err)
	}
}

func TestARestartedMemberRefusesReadsThatFailOnStaleState(t *testing.T) {
	t.Parallel()
	u := serveUsers(t, Options{})
	u.member.join("a")
	u.member.starting, u.member.refuse = true, errors.New("no quorum")
	restarted := u.member.services(u.member, Options{}, slog.New(slog.DiscardHandler))
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	var running, calls sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { restarted.Run(t.Context(), l) })
	defer calls.Wait()
	laterToken := metadata.AppendToOutgoingContext(t.Context(), tokenKey, "abc.999")
	invalidToken := metadata.AppendToOutgoingContext(t.Context(), tokenKey, "abc")
	// An operator's request is meant for this member, so it fails with the cause.
	err := callWith(t.Context(), dialTarget(t, l.Addr().String()), rpc.Status, &pb.StatusRequest{})
	if status.Convert(err).Message() != textEmpty {
		t.Errorf("Status without a token: %v", err)
	}
	for what, c := range map[string]struct {
		ctx      context.Context
		key      string
		revision int64
		want     string
	}{
		"known token":      {u.ann, "a", 0, ""},
		"no token":         {t.Context(), "a", 0, "REFUSED_STREAM"},
		"invalid token":    {invalidToken, "a", 0, "REFUSED_STREAM"},
		"later token":      {laterToken, "a", 0, "REFUSED_STREAM"},
		"later permission": {u.ann, "z", 0, "REFUSED_STREAM"},
		"later revision":   {u.ann, "a", 99, "REFUSED_STREAM"},
	} {
		for _, name := range []string{rpc.Range, rpc.RangeStream} {
			conn := dialTarget(t, l.Addr().String())
			calls.Go(func() {
				err := callWith(c.ctx, conn, name, &pb.RangeRequest{Key: []byte(c.key), Revision: c.revision, Serializable: true})
				if (err == nil) != (c.want == "") || !strings.Contains(status.Convert(err).Message(), c.want) {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			})
		}
	}
}

func TestARestartedMemberRefusesReadsThatItsOldRoleOrAlarmForbids(t *testing.T) {
	t.Parallel()
	corrupt, learner := restarted(t), newUnknownMember(t)
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: uint64(fakeMemberID), Alarm: pb.AlarmType_CORRUPT}
	testkit.Value(corrupt.Propose(t.Context(), &state.Request{Alarm: alarm}, nil))(t)
	learner.starting = true
	learner.join("a")
	learner.add(member.Member{ID: fakeMemberID, Name: "solo", ClientURLs: []string{"http://solo:1"}, Learner: true})
	var calls sync.WaitGroup
	defer calls.Wait()
	for what, s := range map[string]*fakeMember{"corrupt": corrupt, "learner": learner} {
		target := serve(t, s, Options{}).Target()
		if !s.server.HasJoined() {
			t.Fatalf("%s: the gate would refuse every read", what)
		}
		for _, name := range []string{rpc.Txn, rpc.RangeStream} {
			conn := dialTarget(t, target)
			calls.Go(func() {
				if err := callWith(t.Context(), conn, name, requestFor(name, true)); !wasRefused(err) {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			})
		}
	}
}
