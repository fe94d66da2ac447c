package api

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"kvd/internal/limit/admission"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/systemd"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// blockingPuts is a member whose puts block until the test releases them.
type blockingPuts struct {
	*fakeMember
	waiting chan struct{} // receives one value per blocked put
	let     chan struct{} // closed to release all puts
}

func (m blockingPuts) Start(ctx context.Context, _ *replica.Proposal, req *state.Request, raw []byte, to replica.Proposer) error {
	return startBy(m.Propose, ctx, req, raw, to)
}

func (m blockingPuts) Propose(ctx context.Context, r *state.Request, raw []byte) (any, error) {
	if r.Put != nil {
		m.waiting <- struct{}{}
		<-m.let
	}
	return m.fakeMember.Propose(ctx, r, raw)
}

func TestRequestsAreAdmittedByPriorityUnderOverload(t *testing.T) {
	s := newFakeMember(t)
	g := blockingPuts{s, make(chan struct{}), make(chan struct{})}
	conn, _ := servingMember(t, s, g, Options{MaxInflight: 8, SlowRequest: time.Hour, RequestTimeout: 20 * time.Millisecond}, nil)
	kv := pb.NewKVClient(conn)
	var puts sync.WaitGroup
	for range 7 { // the limit for writes, out of eight slots
		puts.Go(func() {
			if _, err := kv.Put(context.Background(), &pb.PutRequest{Key: []byte("k")}); err != nil {
				t.Error(err)
			}
		})
		<-g.waiting
	}
	_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")})
	expectError(t, err, codes.ResourceExhausted, "etcdserver: too many requests")
	testkit.Contains(t, fmt.Sprint(status.Convert(err).Details()), "7 requests are running", "max-inflight-requests (8)")
	_, err = kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}})
	expectError(t, err, codes.ResourceExhausted, "etcdserver: too many requests")
	stream := testkit.Value(kv.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}))(t)
	_, err = stream.Recv()
	expectError(t, err, codes.ResourceExhausted, "etcdserver: too many requests")

	testkit.Value(pb.NewMaintenanceClient(conn).Status(t.Context(), &pb.StatusRequest{}))(t)
	testkit.Value(pb.NewClusterClient(conn).MemberList(t.Context(), &pb.MemberListRequest{}))(t)
	testkit.Value(grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{}))(t)
	_, err = pb.NewLeaseClient(conn).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 9})
	expectError(t, err, codes.NotFound, "etcdserver: requested lease not found")
	alive := testkit.Value(pb.NewLeaseClient(conn).LeaseKeepAlive(t.Context()))(t)
	testkit.Must(t, alive.Send(&pb.LeaseKeepAliveRequest{ID: 9}))
	testkit.Value(alive.Recv())(t)
	close(g.let)
	puts.Wait()
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}))(t)
}

// If silent streams held a slot, an idle client could block other clients' large ranges.
func TestSilentStreamsHoldNoSlot(t *testing.T) {
	s := newFakeMember(t)
	conn, a := servingMember(t, s, s, Options{MaxInflight: 4}, nil) // one large range at a time
	testkit.Value(conn.NewStream(t.Context(), &grpc.StreamDesc{ServerStreams: true}, rpc.RangeStream))(t)
	testkit.Eventually(t, "the call to begin", func() bool { return counted(t, a.metrics.requests.WithLabelValues("stream", "unknown")) == 1 })
	testkit.Value(pb.NewKVClient(conn).Range(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte{0}}))(t)
}

func TestSlowCallIsLoggedWithDetails(t *testing.T) {
	s, log := newFakeMember(t), &testkit.Log{}
	conn, _ := servingMember(t, s, s, Options{SlowRequest: time.Nanosecond}, log.Logger())
	kv := pb.NewKVClient(conn)
	put(t, kv, "some/key", "a secret")
	testkit.Value(kv.Txn(t.Context(), &pb.TxnRequest{
		Compare: []*pb.Compare{{Key: []byte("c"), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte("a secret")}}},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte("b")}}}},
	}))(t)
	testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("s"), RangeEnd: []byte{0}}))(t)
	text := log.String()
	for _, want := range []string{
		"method=/etcdserverpb.KV/Put", "remote=127.0.0.1:", `span="\"some/key\""`, "took=", "expected=1ns", "log=", "read-index=", "rest=",
		"request-bytes=20", "reply-bytes=", `span="if \"c\", else delete [\"a\", \"b\")"`, `span="[\"s\", …)"`, "code=OK",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("no %s in\n%s", want, text)
		}
	}
	if strings.Contains(text, "secret") {
		t.Errorf("a value is in the log:\n%s", text)
	}
}

func TestWatchEndsWhenClientDoesNotRead(t *testing.T) {
	t.Parallel()
	s, log := newFakeMember(t), &testkit.Log{}
	conn, a := servingMember(t, s, s, Options{StreamStall: 500 * time.Millisecond}, log.Logger())
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
	create := watchRequest("k", "")
	testkit.Must(t, stream.Send(create))
	testkit.Value(stream.Recv())(t)
	kv := pb.NewKVClient(conn)
	for range 40 { // more than any flow-control window
		put(t, kv, "k", strings.Repeat("x", 1<<20))
	}
	testkit.Eventually(t, "the end of the watcher", func() bool { return s.hub.Watchers() == 0 })
	var err error
	for err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "was not read for 500ms") {
		t.Errorf("ended with %v", err)
	}
	if !strings.Contains(log.String(), "the client is not reading it") {
		t.Errorf("the log says\n%s", log.String())
	}
	if n := counted(t, a.metrics.stalled); n != 1 {
		t.Errorf("%v counted", n)
	}
}

// The stream must be closed even if progress notifications are its only messages.
func TestAWatchEndsWhenItsProgressIsNotRead(t *testing.T) {
	t.Parallel()
	_, a := serving(t, newFakeMember(t), Options{StreamStall: 100 * time.Millisecond, ProgressInterval: 100 * time.Millisecond})
	var stalled float64
	testkit.Eventually(t, "a watcher whose creation is read in time", func() bool {
		stream := testkit.Value(pb.NewWatchClient(a.Local()).Watch(t.Context()))(t) // in process, even a single message waits for its reader
		create := &pb.WatchCreateRequest{Key: []byte("k"), ProgressNotify: true}
		stalled = counted(t, a.metrics.stalled)
		testkit.Must(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		_, err := stream.Recv()
		return err == nil
	})
	testkit.Eventually(t, "the watch to end", func() bool { return counted(t, a.metrics.stalled) == stalled+1 })
}

// A client that does not read must not keep slots and memory from other clients.
func TestRangeStreamReleasesSlotWhenClientDoesNotRead(t *testing.T) {
	t.Parallel()
	s, log := newFakeMember(t), &testkit.Log{}
	conn, a := servingMember(t, s, s, Options{StreamStall: 500 * time.Millisecond}, log.Logger())
	kv := pb.NewKVClient(conn)
	for i := range 40 { // more than any flow-control window
		put(t, kv, fmt.Sprint("k", i), strings.Repeat("x", 1<<20))
	}
	stream := testkit.Value(kv.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}))(t)
	testkit.Eventually(t, "the call to end", func() bool { return counted(t, a.metrics.stalled) == 1 })
	testkit.Eventually(t, "its place to be free", func() bool { return a.dispatcher.inflight.Total() == 0 })
	var err error
	for err == nil {
		_, err = stream.Recv()
	}
	if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "was not read for 500ms") {
		t.Errorf("ended with %v", err)
	}
}

// counted returns the value of a counter.
func counted(t *testing.T, c prometheus.Counter) float64 {
	t.Helper()
	var m dto.Metric
	testkit.Must(t, c.Write(&m))
	return m.GetCounter().GetValue()
}

func TestAuditNamesCallerAndNoValues(t *testing.T) {
	for _, mode := range []Audit{AuditNone, AuditWrites, AuditAll} {
		s, log := newFakeMember(t), &testkit.Log{}
		conn, _ := servingMember(t, s, s, Options{Audit: mode}, log.Logger())
		kv := pb.NewKVClient(conn)
		put(t, kv, "written", "a secret")
		testkit.Value(kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("ranged")}))(t)
		testkit.Value(kv.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("in a txn")}}}}}))(t)
		stream := testkit.Value(kv.RangeStream(t.Context(), &pb.RangeRequest{Key: []byte("streamed")}))(t)
		for err := error(nil); err == nil; {
			_, err = stream.Recv()
		}
		watching := testkit.Value(pb.NewWatchClient(conn).Watch(t.Context()))(t)
		testkit.Must(t, watching.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("watched")}}}))
		testkit.Value(watching.Recv())(t)
		_, err := pb.NewLeaseClient(conn).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: 0xbad})
		expectError(t, err, codes.NotFound, "etcdserver: requested lease not found")
		said := log.String()
		for word, least := range map[string]Audit{
			`span="\"written\""`: AuditWrites, `span="lease bad"`: AuditWrites, "code=NotFound": AuditWrites,
			systemd.MessageIDKey + "=" + messageAudit: AuditWrites, "remote=127.0.0.1:": AuditWrites,
			`span="\"ranged\""`: AuditAll, `in a txn`: AuditAll, `streamed`: AuditAll, `watched`: AuditAll,
		} {
			if strings.Contains(said, word) != (mode >= least) {
				t.Errorf("audit %d: %s: %v, in\n%s", mode, word, mode < least, said)
			}
		}
		if strings.Contains(said, "secret") {
			t.Errorf("a value is in the log:\n%s", said)
		}
	}
}

func TestLoggedSpansOfADeeplyNestedTxnAreBounded(t *testing.T) {
	s, log := newFakeMember(t), &testkit.Log{}
	conn, _ := servingMember(t, s, s, Options{Audit: AuditWrites}, log.Logger())
	deep := ops{}
	for range 300 {
		deep = append(deep, opGet("k"))
	}
	for range 4000 { // the deepest nesting that package proto decodes
		deep = ops{opTxn(deep, nil)}
	}
	began := time.Now()
	_, err := pb.NewKVClient(conn).Txn(t.Context(), &pb.TxnRequest{Success: deep})
	expectError(t, err, codes.InvalidArgument, "etcdserver: too many operations in txn request")
	if took := time.Since(began); took > time.Minute { // Quadratic work would take minutes.
		t.Errorf("it took %v", took)
	}
	if said := log.String(); !strings.Contains(said, "and 292 more") {
		t.Errorf("the audit says\n%.1000s", said)
	}
}

func TestLogTruncatesClientSuppliedNames(t *testing.T) {
	s, log := newFakeMember(t), &testkit.Log{}
	conn, _ := servingMember(t, s, s, Options{Audit: AuditWrites, SlowRequest: time.Nanosecond}, log.Logger())
	enableAuth(t, conn)
	before := len(log.String())
	_, err := pb.NewAuthClient(conn).Authenticate(t.Context(), &pb.AuthenticateRequest{Name: strings.Repeat("x", 1<<20), Password: "x"})
	expectError(t, err, codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	if more := len(log.String()) - before; more > 10<<10 {
		t.Errorf("one call writes %d bytes", more)
	}
}

func TestAPutIsServedWhenASlotBecomesFree(t *testing.T) {
	conn, a := serving(t, newFakeMember(t), Options{MaxInflight: 1, RequestTimeout: time.Minute})
	g, other := a.dispatcher.inflight, &admission.Account{}
	g.TryAcquire(admission.PriorityNormal, other)
	putWithin := func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		_, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")})
		return err
	}
	result := make(chan error, 1)
	go func() { result <- putWithin(time.Minute) }()
	testkit.Eventually(t, "the put waits", func() bool { return g.Waiting(admission.PriorityNormal) == 1 })
	g.Release(admission.PriorityNormal, other)
	testkit.Must(t, <-result)
}
