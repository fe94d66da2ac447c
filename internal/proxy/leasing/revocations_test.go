package leasing

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// scriptedMembers is the only member. A watch receives the given responses, and then fails.
type scriptedMembers struct {
	Members
	stream
}

func (m *scriptedMembers) Direct() grpc.ClientConnInterface { return connection{stream: &m.stream} }

type connection struct {
	grpc.ClientConnInterface
	stream *stream
}

func (c connection) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return c.stream, nil
}

type stream struct {
	grpc.ClientStream
	responses []*pb.WatchResponse
}

func (s *stream) SendMsg(any) error { return nil }

func (s *stream) RecvMsg(to any) error {
	if len(s.responses) == 0 {
		return status.Error(codes.Unavailable, "lost")
	}
	proto.Merge(to.(proto.Message), s.responses[0])
	s.responses = s.responses[1:]
	return nil
}

// The member fails while it is sending ownership changes. A response's header may cover events that
// are still to be sent.
func TestNoChangeOfAnOwnershipKeyIsSkipped(t *testing.T) {
	const at = 2
	header := &pb.ResponseHeader{Revision: at + 5}
	deleted := &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: []byte("l/"), ModRevision: at}}
	l := New(Options{Prefix: "l/", Members: &scriptedMembers{stream: stream{responses: []*pb.WatchResponse{
		{Header: header, Created: true}, {Header: header, Events: []*mvccpb.Event{deleted}},
	}}}})
	waiting := l.revocations.add("l/")
	next := int64(at)
	if err := l.watchOnce(t.Context(), &next); status.Code(err) != codes.Unavailable {
		t.Error(err)
	}
	select {
	case <-waiting.gone:
	default:
		t.Error("the waiter was not notified of the deletion")
	}
	if next != at+1 {
		t.Errorf("behind revision %d it goes on at %d", at, next)
	}
}
