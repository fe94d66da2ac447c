package compat

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// firstOtherThan makes n calls at once. It returns the first result that lacks the prefix, or else the prefix.
func firstOtherThan(t *testing.T, prefix string, n int, call func() string) string {
	t.Helper()
	results := make(chan string, n)
	for range n {
		go func() { results <- call() }()
	}
	for range n {
		if got := testkit.Receive(t, "a response", results); !strings.HasPrefix(got, prefix) {
			return got
		}
	}
	return prefix
}

func TestTheInflightLimitDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, bin oracle.Binary) *served {
		s := servedWith(oracle.Options{Args: []string{"--bcrypt-cost=4"}, Env: []string{"KVD_MAX_INFLIGHT_REQUESTS=1"}})(t, bin)
		for i := range 4 {
			s.must(t, put(fmt.Sprint("large/", i), strings.Repeat("x", 1<<20)))
		}
		s.enableAuth(t)
		s.client = oracle.NewClient(t, clientv3.Config{Endpoints: []string{s.ClientURL}, Username: "root", Password: "pw"})
		return s
	}
	// overload occupies the only slot with a snapshot that is not read, and overfills the queue with reads.
	overload := func(t *testing.T, s *served) (got string, relieve func()) {
		ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(t.Context(), s.login(t, "root")))
		snapshot := testkit.Value(pb.NewMaintenanceClient(s.Dial(grpc.WithStaticStreamWindowSize(64<<10))).Snapshot(ctx, &pb.SnapshotRequest{}))(t)
		testkit.Value(snapshot.Recv())(t)
		read := func() string { return outcome(pb.NewKVClient(s.conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})) }
		return firstOtherThan(t, "OK", 65, read), cancel
	}
	const event = "1 events, error <nil>"
	checkDocumented(t, start, []documented[*served]{
		{"a read", "OK", "ResourceExhausted etcdserver: too many requests", func(t *testing.T, s *served) string {
			got, relieve := overload(t, s)
			relieve()
			return got
		}},
		{"a watch, for which the client logs in", event, event, func(t *testing.T, s *served) string {
			const rejections = `kvd_requests_refused_total{class="ordinary"}`
			testkit.Retry(t, "the overload ends", func(ctx context.Context) error { _, err := s.client.Get(ctx, "k"); return err })
			got, relieve := overload(t, s)
			defer relieve()
			rejected := func() float64 { return s.Metric(t, rejections) }
			var before float64
			if got != "OK" {
				before = rejected()
			}
			watched := inBackground(func() string {
				return nextWatchResponse(t, s.client.Watch(t.Context(), "large/0", clientv3.WithRev(1)))
			})
			testkit.Eventually(t, "the login is rejected", func() bool { return got == "OK" || rejected() > before })
			relieve()
			return <-watched
		}},
	})
}

func TestOverloadDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	checkEach(t, []documented[oracle.Binary]{
		{"many logins of an unknown user", "InvalidArgument", "Unavailable", func(t *testing.T, bin oracle.Binary) string {
			s := servedWith(oracle.Options{Args: []string{"--bcrypt-cost=11"}})(t, bin)
			defer s.Kill()
			root := &pb.AuthUserAddRequest{Name: "root", Options: &authpb.UserAddOptions{NoPassword: true}}
			s.must(t, authOp("UserAdd", root), grantRole("root", "root"), authOp("AuthEnable", &pb.AuthEnableRequest{}))
			return firstOtherThan(t, "InvalidArgument", 1500, func() string {
				return outcome(pb.NewAuthClient(s.conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "nobody", Password: "pw"}))
			})
		}},
		{"a full port", "new: no response; idle: no response", "new: OK; idle: too_many_connections", func(t *testing.T, bin oracle.Binary) string {
			m := oracle.Start(t, bin, oracle.Options{Wrapper: []string{"prlimit", "--nofile=256"}})
			idle := http2Conn(t, m.Address())
			testkit.Value(idle.ReadFrame())(t)
			// etcd allows 106 connections, and kvd 86. If kvd had to evict many at once, it would close
			// the first of them without waiting for its GOAWAY to be written.
			connections := 88
			if isEtcd(bin) {
				connections = 120
			}
			for range connections {
				http2Conn(t, m.Address())
			}
			read := inBackground(func() string {
				return outcome(pb.NewKVClient(m.Dial()).Range(t.Context(), everything(), grpc.WaitForReady(true)))
			})
			return "new: " + soon(bin, read) + "; idle: " + soon(bin, inBackground(func() string {
				for {
					frame, err := idle.ReadFrame()
					if err != nil {
						return err.Error()
					}
					if goAway, ok := frame.(*http2.GoAwayFrame); ok {
						return string(goAway.DebugData())
					}
				}
			}))
		}},
		{"concurrent writes exceed the quota", "a failed write is applied: true", "a failed write is applied: false", func(t *testing.T, bin oracle.Binary) string {
			return fmt.Sprint("a failed write is applied: ", atEtcd(bin, 0, func() bool {
				s := servedWith(oracle.Options{Args: []string{"--quota-backend-bytes=500000", "--backend-batch-limit=1"}})(t, bin)
				defer s.Kill()
				var writers sync.WaitGroup
				var accepted atomic.Int64
				for i := range 40 {
					writers.Go(func() {
						if !strings.HasPrefix(s.try(put(fmt.Sprint("k/", i), strings.Repeat("x", 50_000))), "ResourceExhausted") {
							accepted.Add(1)
						}
					})
				}
				writers.Wait()
				return s.count(t.Context(), t, "k/") > accepted.Load()
			}))
		}},
		{"the index reaches its quota", "alarm: false", "alarm: true", func(t *testing.T, bin oracle.Binary) string {
			s := servedWith(oracle.Options{Env: []string{"KVD_QUOTA_INDEX_BYTES=1MiB"}})(t, bin)
			for i := range 40 {
				s.send(put(fmt.Sprint(i, strings.Repeat("k", 50_000)), ""))
			}
			return fmt.Sprint("alarm: ", happensSoon(bin, func() bool { return alarmed(t, s.client) }))
		}},
		{"a snapshot after a login", "has free pages: true", "has free pages: false", func(t *testing.T, bin oracle.Binary) string {
			s := servedWith(oracle.Options{Args: []string{"--bcrypt-cost=4"}})(t, bin)
			s.must(t, put("k", strings.Repeat("x", 1<<20)), maintenance("Defragment", &pb.DefragmentRequest{}), put("k", "v"),
				kv("Compact", &pb.CompactionRequest{Revision: 3, Physical: true}))
			s.enableAuth(t)
			ctx := metadata.NewOutgoingContext(t.Context(), s.login(t, "root"))
			stream := testkit.Value(pb.NewMaintenanceClient(s.conn).Snapshot(ctx, &pb.SnapshotRequest{}))(t)
			return fmt.Sprint("has free pages: ", testkit.Value(stream.Recv())(t).RemainingBytes > 512<<10)
		}},
	})
}

// http2Conn opens an HTTP/2 connection without waiting for the server to accept it.
func http2Conn(t *testing.T, address string) *http2.Framer {
	t.Helper()
	conn := testkit.Value(net.Dial("tcp", address))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	var preface bytes.Buffer
	preface.WriteString(http2.ClientPreface)
	frames := http2.NewFramer(&preface, nil)
	testkit.Must(t, errors.Join(frames.WriteSettings(), frames.WriteSettingsAck()))
	testkit.Value(preface.WriteTo(conn))(t)
	return http2.NewFramer(conn, conn)
}
