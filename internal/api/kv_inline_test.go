package api

import (
	"log/slog"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	oteltrace "go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"
	"google.golang.org/protobuf/proto"

	"kvd/internal/replica"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// remoteMember has to ask other members before a linearizable read.
type remoteMember struct{ fakeMember }

func (*remoteMember) Current() bool { return false }

func (*remoteMember) Status() replica.Status { return replica.Status{Leader: 2} }

func TestOnlyNonBlockingSingleKeyRangesAreServedInline(t *testing.T) {
	alone, inCluster := &kv{core: core{member: &fakeMember{}}}, &kv{core: core{member: &remoteMember{}}}
	deferring := &kv{core: inCluster.core, defers: true}
	for _, c := range []struct {
		what             string
		request          *pb.RangeRequest
		alone, inCluster bool
	}{
		{"a key", &pb.RangeRequest{Key: []byte("k")}, true, false},
		{"a key, serializable", &pb.RangeRequest{Key: []byte("k"), Serializable: true}, true, true},
		{"an old revision", &pb.RangeRequest{Key: []byte("k"), Revision: 7, Serializable: true, MaxModRevision: 9}, true, true},
		{"many keys", &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Serializable: true}, false, false},
		{"no key", &pb.RangeRequest{}, true, false},
	} {
		raw, err := proto.Marshal(c.request)
		testkit.Must(t, err)
		if got := alone.canServeInline(raw); got != c.alone {
			t.Errorf("%s, without other members: %t", c.what, got)
		}
		if got := inCluster.canServeInline(raw); got != c.inCluster {
			t.Errorf("%s, with other members and tracing: %t", c.what, got)
		}
		if got := deferring.canServeInline(raw); got != c.alone {
			t.Errorf("%s, with other members: %t", c.what, got)
		}
	}
	for _, broken := range []string{"\x0a", "\x0a\x05k", "\xff"} {
		if alone.canServeInline([]byte(broken)) {
			t.Errorf("%q, which cannot be decoded, is served inline", broken)
		}
	}
}

func TestTracedCommandsDoNotBlockTheirConnection(t *testing.T) {
	m := newFakeMember(t)
	for _, tracer := range []oteltrace.Tracer{nil, noop.Tracer{}} {
		s := New(Options{}, Dependencies{
			Member: m, Hub: m.hub, Store: m.file, Tracer: tracer, Logger: slog.New(slog.DiscardHandler), Registry: prometheus.NewRegistry(),
		})
		for _, name := range []string{rpc.Put, rpc.DeleteRange, rpc.Txn, rpc.LeaseGrant} {
			if inline := s.dispatcher.handlers[name].Inline != nil; inline != (tracer == nil) {
				t.Errorf("%s with the tracer %T: inline is %t", name, tracer, inline)
			}
		}
	}
}
