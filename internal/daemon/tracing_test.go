package daemon

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	otlp "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
)

// spansOf collects spans by name.
type spansOf struct {
	collector.UnimplementedTraceServiceServer
	mu    sync.Mutex
	spans map[string]*otlp.Span
	about map[string]string
}

func (s *spansOf) Export(_ context.Context, r *collector.ExportTraceServiceRequest) (*collector.ExportTraceServiceResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, rs := range r.ResourceSpans {
		for _, a := range rs.GetResource().GetAttributes() {
			s.about[a.Key] = a.GetValue().GetStringValue()
		}
		for _, ss := range rs.ScopeSpans {
			for _, span := range ss.Spans {
				s.spans[span.Name] = span
			}
		}
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

func TestCallsAreTraced(t *testing.T) {
	t.Parallel()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	got := &spansOf{spans: map[string]*otlp.Span{}, about: map[string]string{}}
	server := grpc.NewServer()
	collector.RegisterTraceServiceServer(server, got)
	served := make(chan error, 1)
	go func() { served <- server.Serve(l) }()
	defer func() {
		server.Stop()
		testkit.Must(t, <-served)
	}()

	var call, inside *otlp.Span
	for call == nil || inside == nil {
		d := start(t, flags(t.TempDir(), "--enable-distributed-tracing", "--distributed-tracing-address="+l.Addr().String(),
			"--distributed-tracing-service-name=keys", "--distributed-tracing-instance-id=one", "--distributed-tracing-sampling-rate=1000000")...)
		kv := pb.NewKVClient(d.dial(t).ActiveConnection())
		testkit.Value(kv.Put(t.Context(), &pb.PutRequest{Key: []byte("traced"), Value: []byte("secret")}))(t)
		began := time.Now()
		testkit.Must(t, d.stop(t)) // The last spans are sent before the daemon exits.
		took := time.Since(began)

		got.mu.Lock()
		call, inside = got.spans["etcdserverpb.KV/Put"], got.spans["log: propose and apply"]
		got.mu.Unlock()
		if (call == nil || inside == nil) && took < tracingGrace { // Otherwise the export was abandoned.
			t.Fatalf("after %v the spans are %v", took, got.spans)
		}
	}
	if string(inside.TraceId) == "" || inside.EndTimeUnixNano < inside.StartTimeUnixNano || time.Duration(call.EndTimeUnixNano-call.StartTimeUnixNano) > time.Minute {
		t.Errorf("times of %v, %v", call, inside)
	}
	attributes := map[string]string{}
	for _, a := range call.Attributes {
		attributes[a.Key] = a.GetValue().GetStringValue()
	}
	if attributes["kvd.span"] != `"traced"` || attributes["kvd.code"] != "OK" {
		t.Errorf("the call says %v", attributes)
	}
	if got.about["service.name"] != "keys" || got.about["service.instance.id"] != "one" {
		t.Errorf("the member says %v", got.about)
	}
}

// The failure appears in the member's own logs.
func TestUnreachableCollectorIsLoggedOnce(t *testing.T) {
	log := newRecords()
	away := &fakeExporter{err: errors.New("unavailable")}
	e := &loggingExporter{SpanExporter: away, logger: slog.New(log)}
	for range 3 {
		testkit.Must(t, e.ExportSpans(t.Context(), make([]sdktrace.ReadOnlySpan, 2)))
	}
	away.err = nil
	for range 2 {
		testkit.Must(t, e.ExportSpans(t.Context(), make([]sdktrace.ReadOnlySpan, 2)))
	}
	if again := log.wait(t, "sending traces to the collector again", 0); len(log.all) != 2 || field(again, "lost-spans") != "6" {
		t.Errorf("it says\n%s", log)
	}
}

// fakeExporter is a span exporter that fails with err, if that is set.
type fakeExporter struct{ err error }

func (c *fakeExporter) ExportSpans(context.Context, []sdktrace.ReadOnlySpan) error { return c.err }
func (c *fakeExporter) Shutdown(context.Context) error                             { return nil }
