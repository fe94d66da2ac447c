package api

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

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

// serveInMemory serves a member in simulated time, as its local socket does. It returns when the member
// has had the time to enter recovery mode.
func serveInMemory(t *testing.T, s *fakeMember) *grpc.ClientConn {
	l := bufconn.Listen(1 << 20)
	dial := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return l.DialContext(ctx) })
	conn := servingOn(t, l, "passthrough:///member", s, s.services(s, Options{}, slog.New(slog.DiscardHandler)), dial)
	time.Sleep(5 * time.Second)
	return conn
}

func timedOut(err error) bool { return status.Code(err) == codes.DeadlineExceeded }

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
			conn := serveInMemory(t, s)
			ctx := metadata.AppendToOutgoingContext(t.Context(), requireLeaderKey, c.hasLeader)
			for _, name := range slices.Sorted(maps.Keys(s.server.dispatcher.handlers)) {
				err := callWith(ctx, conn, name, requestFor(name, c.serializable))
				if c.hasLeader == "true" && slices.Contains(healthRPCs, name) && errors.Is(err, errNoLeader) {
					continue
				}
				if served := slices.Contains(c.served, name); served && err != nil || !served && !timedOut(err) {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			}
		})
	}
}

func TestRecoveryModeEndsWhenTheMemberHasALeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := isolated(t)
		conn := serveInMemory(t, s)
		for range 2 { // kvctl doctor sends these requests.
			r := testkit.Value(pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{}))(t)
			testkit.Contains(t, fmt.Sprint(r.Errors), "has not caught up")
			if err := callWith(t.Context(), conn, rpc.Alarm, &pb.AlarmRequest{}); !timedOut(err) {
				t.Errorf("the alarms: %v", err)
			}
		}
		s.leader.Store(7)
		for _, name := range []string{rpc.Snapshot, rpc.Range} {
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
		for i, s := range []*fakeMember{alone, follower, recovering} {
			serveInMemory(t, s)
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
	awaitRequests(t, s, rpc.Range, 1)
	testkit.Must(t, callWith(t.Context(), conn, rpc.Status, &pb.StatusRequest{}))
	testkit.Must(t, callWith(t.Context(), conn, rpc.MemberList, &pb.MemberListRequest{}))
	stop()
	if err := testkit.Receive(t, "the response", held); !errors.Is(err, errStopped) {
		t.Errorf("got %v", err)
	}
	testkit.Must(t, testkit.Receive(t, "the end of Run", ended))
}

// awaitRequests waits until a member has seen n calls of an RPC.
func awaitRequests(t *testing.T, s *fakeMember, name string, n uint64) {
	t.Helper()
	all := s.server.metrics.calls.fresh
	counters := all[slices.IndexFunc(all, func(c *methodCounters) bool { return "/"+c.service+"/"+c.name == name })]
	testkit.Eventually(t, "calls of "+name, func() bool { return counters.started.Load() >= n })
}

func TestTheHealthServiceReportsWhetherTheMemberHasCaughtUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := isolated(t)
		health := healthpb.NewHealthClient(serveInMemory(t, s))
		for _, want := range []string{"NOT_SERVING", "SERVING"} {
			if got := testkit.Value(health.Check(t.Context(), &healthpb.HealthCheckRequest{}))(t); got.Status.String() != want {
				t.Errorf("got %v, want %v", got.Status, want)
			}
			s.server.OpenGate()
		}
	})
}

func TestRecoveryModeAuthorizesReadsByTheDataThatTheMemberHas(t *testing.T) {
	u := serveUsers(t, Options{})
	u.member.join("a")
	u.member.starting, u.member.refuse = true, errors.New("no quorum")
	u.member.leader.Store(0)
	known, _ := metadata.FromOutgoingContext(u.ann)
	synctest.Test(t, func(t *testing.T) {
		server := u.member.services(u.member, Options{}, slog.New(slog.DiscardHandler))
		var running sync.WaitGroup
		t.Cleanup(running.Wait)
		running.Go(func() { server.Run(t.Context()) })
		for what, c := range map[string]struct {
			token metadata.MD
			key   string
			want  codes.Code
		}{
			"known token":   {known, "a", codes.OK},
			"no permission": {known, "z", codes.PermissionDenied},
			"no token":      {nil, "a", codes.InvalidArgument},
			"invalid token": {metadata.Pairs(tokenKey, "abc"), "a", codes.Unauthenticated},
			"later token":   {metadata.Pairs(tokenKey, "abc.999"), "a", codes.DeadlineExceeded},
		} {
			for _, name := range []string{rpc.Range, rpc.RangeStream} {
				request := &pb.RangeRequest{Key: []byte(c.key), Serializable: true}
				if err := callWith(metadata.NewOutgoingContext(t.Context(), c.token), server.Local(), name, request); status.Code(err) != c.want {
					t.Errorf("%s: %s: %v", what, name, err)
				}
			}
		}
	})
}
