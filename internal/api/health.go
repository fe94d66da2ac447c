package api

import (
	"context"
	"sync"

	"google.golang.org/grpc"
	grpchealth "google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"

	"kvd/internal/health"
	"kvd/internal/transport/rpc"
)

// healthService implements gRPC's health service. It reports NOT_SERVING until the member has caught
// up, while it has a symptom that fails readiness, and during defragmentation if
// Options.NotServingOnDefrag is set.
type healthService struct {
	*grpchealth.Server

	mu               sync.Mutex
	starting         bool
	unready          bool
	defragmentations int
}

func (h *healthService) setStarting(starting bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.starting = starting
	h.publishLocked()
}

func (h *healthService) observe(symptoms health.Problems) {
	h.mu.Lock()
	defer h.mu.Unlock()
	_, h.unready = symptoms.Find(health.Code.FailsReadiness)
	h.publishLocked()
}

func (h *healthService) addDefragmentations(n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.defragmentations += n
	h.publishLocked()
}

func (h *healthService) publishLocked() {
	status := healthpb.HealthCheckResponse_SERVING
	if h.starting || h.unready || h.defragmentations > 0 {
		status = healthpb.HealthCheckResponse_NOT_SERVING
	}
	h.SetServingStatus("", status) // Watchers are notified only if the status changes.
}

// registerHealth registers gRPC's health service, subject to the same checks as the other services.
func registerHealth(d *dispatcher, h *grpchealth.Server) {
	check := func(ctx context.Context, r *healthpb.HealthCheckRequest, _ []byte) (any, error) {
		return h.Check(ctx, r)
	}
	list := func(ctx context.Context, r *healthpb.HealthListRequest, _ []byte) (any, error) { return h.List(ctx, r) }
	unary(d, rpc.HealthCheck, decodeProto[healthpb.HealthCheckRequest], check)
	unary(d, rpc.HealthList, decodeProto[healthpb.HealthListRequest], list)
	stream(d, rpc.HealthWatch, func(c *streamCall) error { return watchHealth(c, h) })
}

func watchHealth(c *streamCall, h *grpchealth.Server) error {
	in, err := c.receive()
	if err != nil {
		return err
	}
	r := &healthpb.HealthCheckRequest{}
	if err := proto.Unmarshal(in, r); err != nil {
		return c.malformed(err)
	}
	return h.Watch(r, &grpc.GenericServerStream[healthpb.HealthCheckRequest, healthpb.HealthCheckResponse]{
		ServerStream: healthStream{call: c},
	})
}

// healthStream adapts a streamCall to gRPC's health service, which uses only the methods defined
// here.
type healthStream struct {
	grpc.ServerStream
	call *streamCall
}

// Context returns the stream's context.
func (s healthStream) Context() context.Context { return s.call.ctx }

func (s healthStream) SendMsg(reply any) error {
	m, err := s.call.dispatcher.replyMessage(s.call.account, reply)
	if err != nil {
		return err
	}
	return s.call.stream.Send(m)
}
