package httpapi

import (
	"context"
	"io"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// scriptedWatch returns its responses, and then blocks until it is interrupted.
type scriptedWatch struct {
	grpc.ClientStream
	ctx       context.Context
	responses []*pb.WatchResponse
}

func (*scriptedWatch) SendMsg(any) error { return nil }
func (*scriptedWatch) CloseSend() error  { return nil }

func (s *scriptedWatch) RecvMsg(m any) error {
	if len(s.responses) == 0 {
		<-s.ctx.Done()
		return s.ctx.Err()
	}
	next := s.responses[0]
	s.responses = s.responses[1:]
	return deliver(next, m)
}

func TestAWatchEndsAfterTheServerHasCanceledIt(t *testing.T) {
	const atOnce, withTheBody, never = "at once", "with the request body", "never"
	created := &pb.WatchResponse{Created: true}
	rejected := &pb.WatchResponse{Created: true, Canceled: true, CancelReason: "too many watchers"}
	compacted := &pb.WatchResponse{Canceled: true, CompactRevision: 5}
	revoked := &pb.WatchResponse{Canceled: true, CancelReason: "permission denied"}
	for name, c := range map[string]struct {
		watchers  int
		responses []*pb.WatchResponse
		ends      string
	}{
		"no watcher":              {0, nil, never},
		"running":                 {1, []*pb.WatchResponse{created}, never},
		"canceled by the client":  {1, []*pb.WatchResponse{created, {Canceled: true}}, never},
		"one of two is revoked":   {2, []*pb.WatchResponse{created, created, revoked}, atOnce},
		"rejected":                {1, []*pb.WatchResponse{rejected}, withTheBody},
		"compacted":               {1, []*pb.WatchResponse{created, compacted}, withTheBody},
		"one of two is rejected":  {2, []*pb.WatchResponse{rejected, created}, never},
		"one of two is compacted": {2, []*pb.WatchResponse{created, compacted, created}, never},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			w := &endingWatch{ClientStream: &scriptedWatch{ctx: ctx, responses: c.responses}, interrupt: cancel}
			for range c.watchers {
				testkit.Must(t, w.SendMsg(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{}}}))
			}
			for range c.responses {
				testkit.Must(t, w.RecvMsg(&rpc.Message{}))
			}
			result := make(chan error, 1)
			go func() { result <- w.RecvMsg(&rpc.Message{}) }()
			hasEnded := func() bool {
				synctest.Wait()
				return len(result) > 0 && <-result == io.EOF //nolint:errorlint // the gateway compares it in this way
			}
			got := atOnce
			if !hasEnded() {
				testkit.Must(t, w.CloseSend())
				got = map[bool]string{true: withTheBody, false: never}[hasEnded()]
			}
			if got != c.ends {
				t.Errorf("%s: the response ends %s, want %s", name, got, c.ends)
			}
		})
	}
}
