package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// endlessServices is a Services that sends more on each watch than a client's buffers can hold.
type endlessServices struct{ services }

func (*endlessServices) NewStream(ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	return &endless{echo{ctx: ctx, asked: make(chan struct{}, 1)}}, nil
}

type endless struct{ echo }

func (e *endless) RecvMsg(out any) error {
	return errors.Join(deliver(&pb.WatchResponse{CancelReason: strings.Repeat("x", 1<<16)}, out), e.ctx.Err())
}

// deliver passes a response to the caller of an RPC, as a connection does.
func deliver(response proto.Message, out any) error {
	data, err := rpc.Codec{}.Marshal(response)
	return errors.Join(err, rpc.Codec{}.Unmarshal(data, out))
}

// The test also checks that the connection is released.
func TestUnreadStreamIsClosed(t *testing.T) {
	t.Parallel()
	full := admission.NewResponseBudget(admission.ResponseLimits{Bytes: func() int64 { return 1 }})
	for name, o := range map[string]Options{
		"after the time limit": {StallTimeout: 100 * time.Millisecond},
		"beyond the budget":    {Memory: admission.Memory{Responses: full}},
	} {
		t.Run(name, func(t *testing.T) { testUnreadStreamsEnd(t, o) })
	}
	if n := full.Used(); n != 0 {
		t.Errorf("%d bytes still count", n)
	}
}

func testUnreadStreamsEnd(t *testing.T, o Options) {
	h := (&member{}).gateway(o).Client(&endlessServices{})
	ended := make(chan string, 2)
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h.ServeHTTP(w, r)
		ended <- r.Method
	}))
	server.Config.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		conn.(*net.TCPConn).SetWriteBuffer(1 << 10) // The buffer fills quickly.
		return ctx
	}
	server.Start()
	defer server.Close()
	plain := testkit.Value(net.Dial("tcp", server.Listener.Addr().String()))(t)
	defer plain.Close()
	testkit.Value(io.WriteString(plain, "POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}"))(t)
	socket, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+"/v3/watch", nil)
	testkit.Must(t, err)
	defer r.Body.Close()
	defer socket.Close()
	for range 2 {
		select {
		case <-ended:
		case <-time.After(time.Minute):
			t.Fatal("it goes on")
		}
	}
}

// rangeServices responds to every request with the same range response.
type rangeServices struct {
	services
	response *pb.RangeResponse
}

func (s *rangeServices) Invoke(_ context.Context, _ string, _, out any, _ ...grpc.CallOption) error {
	return deliver(s.response, out)
}

// watchedRecorder calls beforeWrite with the data of each write.
type watchedRecorder struct {
	*httptest.ResponseRecorder
	beforeWrite func([]byte)
}

func (w watchedRecorder) Write(b []byte) (int, error) {
	w.beforeWrite(b)
	return w.ResponseRecorder.Write(b)
}

func TestALargeRangeIsConvertedPieceByPiece(t *testing.T) {
	response := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 7}, More: true, Count: 5000}
	for i := range int64(1000) {
		kv := &mvccpb.KeyValue{Key: fmt.Append(nil, "key", i), Value: bytes.Repeat([]byte{byte(i)}, int(i%3)*1000), Lease: i % 2}
		response.Kvs = append(response.Kvs, kv)
	}
	budget := admission.NewResponseBudget(admission.ResponseLimits{Bytes: func() int64 { return 1 << 30 }})
	w := watchedRecorder{httptest.NewRecorder(), func(b []byte) {
		if cap(b) > 4*pieceBytes {
			t.Fatalf("%d bytes of text are in memory", cap(b))
		}
		if len(b) > 0 && budget.Used() < int64(proto.Size(response)) {
			t.Fatalf("the unsent response counts as %d bytes", budget.Used())
		}
	}}
	h := (&member{}).gateway(Options{Memory: admission.Memory{Responses: budget}}).Client(&rangeServices{response: response})
	h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/v3/kv/range", strings.NewReader("{}")))
	var got, want bytes.Buffer // protojson varies its white space.
	testkit.Must(t, json.Compact(&got, w.Body.Bytes()))
	testkit.Must(t, json.Compact(&want, testkit.Value(protojson.MarshalOptions{UseProtoNames: true}.Marshal(response))(t)))
	if w.Code != http.StatusOK || w.Header().Get("Content-Type") != "application/json" || got.String() != want.String() {
		t.Errorf("status %d, header %v, and %d bytes that differ from the expected %d", w.Code, w.Header(), got.Len(), want.Len())
	}
}
