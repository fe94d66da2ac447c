package rpc

import (
	"bytes"
	"context"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"

	"kvd/internal/testkit"
)

// countedSource supplies its bytes, and records the longest read and the number of closes.
type countedSource struct {
	rest    []byte
	longest atomic.Int64
	closed  atomic.Int64
}

func (s *countedSource) AppendNext(b []byte, n int) []byte {
	s.longest.Store(max(s.longest.Load(), int64(n)))
	b, s.rest = append(b, s.rest[:n]...), s.rest[n:]
	return b
}

func (s *countedSource) Close() { s.closed.Add(1) }

func TestASourceIsCopiedFrameByFrameAndClosedOnce(t *testing.T) {
	want := bytes.Repeat([]byte("seven b"), 200_000)
	var source atomic.Pointer[countedSource]
	conns := connections(t, Options{Handlers: Handlers{
		HealthCheck: {Unary: func(context.Context, *Message) (*Message, error) { return MessageOf(source.Load(), len(want)), nil }},
	}})
	for way, conn := range conns {
		s := &countedSource{rest: want}
		source.Store(s)
		var got Message
		testkit.Must(t, conn.Invoke(t.Context(), HealthCheck, check(""), &got, grpc.ForceCodecV2(Codec{})))
		if !bytes.Equal(got.Take(), want) {
			t.Errorf("%s: the response differs", way)
		}
		if n := s.longest.Load(); way == "network" && n > 16<<10 {
			t.Errorf("%d bytes were made at once", n)
		}
		if n := s.closed.Load(); n != 1 {
			t.Errorf("%s: closed %d times", way, n)
		}
	}
}

func TestSourceIsClosedIfItsClientDisconnects(t *testing.T) {
	source := &countedSource{rest: make([]byte, 1<<20)}
	conn := connections(t, Options{Handlers: Handlers{
		Watch: {Stream: func(s Stream) error { return s.Send(MessageOf(source, len(source.rest))) }},
	}})["network"]
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	testkit.Value(conn.NewStream(ctx, bothWays, Watch))(t)
	testkit.Eventually(t, "sending begins", func() bool { return source.longest.Load() > 0 })
	leave()
	testkit.Eventually(t, "the source is closed", func() bool { return source.closed.Load() == 1 })
}
