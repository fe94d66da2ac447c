package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/gorilla/websocket"
	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/genproto/googleapis/api/httpbody"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"kvd/internal/base/wire"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// randomEncoding returns a valid encoding of a message. Its fields are in any order, and may be repeated, zero, unknown
// or of the wrong wire type.
func randomEncoding(random *rand.Rand, d protoreflect.MessageDescriptor, depth int) (b []byte) {
	for range random.IntN(2*d.Fields().Len() + 1) {
		f := d.Fields().Get(random.IntN(d.Fields().Len()))
		number := []uint64{0, 1, 2, 1 << 32, random.Uint64(), random.Uint64() >> random.IntN(64)}[random.IntN(6)]
		var text []byte
		for range random.IntN(5) {
			text = append(text, []string{"a", `"`, `\`, "<", "&", "\n", "\b", "\x00", "\x7f", "é", "\u2028", "\ufffd", "😀"}[random.IntN(13)]...)
		}
		isText := f.Kind() == protoreflect.BytesKind || f.Kind() == protoreflect.StringKind
		switch {
		case random.IntN(20) == 0:
			b = wire.AppendBytes(b, 99, text)
		case random.IntN(20) == 0 && (isText || f.Message() != nil):
			b = wire.AppendVarint(b, f.Number(), number)
		case f.Message() != nil:
			if depth > 0 {
				b = wire.AppendBytes(b, f.Number(), randomEncoding(random, f.Message(), depth-1))
			}
		case isText || random.IntN(20) == 0:
			b = wire.AppendBytes(b, f.Number(), text)
		default:
			b = wire.AppendVarint(b, f.Number(), number)
		}
	}
	return b
}

func TestEveryResponseIsTranscodedAsTheLibrariesWouldEncodeIt(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	for _, file := range append(testkit.Value(concurrencyFiles())(t), pb.File_rpc_proto) {
		for i := range file.Services().Len() {
			methods := file.Services().Get(i).Methods()
			for j := range methods.Len() {
				d := methods.Get(j).Output()
				s := testkit.Value(schemas{}.of(d))(t)
				for range 100 {
					compareWithLibraries(t, d, s, randomEncoding(random, d, 5))
				}
			}
		}
	}
}

func compareWithLibraries(t *testing.T, d protoreflect.MessageDescriptor, s *schema, data []byte) {
	t.Helper()
	plain := runtime.JSONPb{MarshalOptions: protojson.MarshalOptions{UseProtoNames: true}}
	decoded, original := messageType(d).New().Interface(), bytes.Clone(data)
	testkit.Must(t, proto.Unmarshal(data, decoded))
	var want bytes.Buffer // protojson varies its white space.
	testkit.Must(t, json.Compact(&want, testkit.Value(plain.Marshal(decoded))(t)))
	var unary transcoder
	if err := unary.message(s, data); err != nil || string(unary.text) != want.String() {
		t.Fatalf("%s %x:\n got %s, %v\nwant %s", d.Name(), data, unary.text, err, &want)
	}
	got := testkit.Value(streamResult(s, data))(t).(*httpbody.HttpBody).Data
	if want := testkit.Value(plain.Marshal(map[string]any{"result": decoded}))(t); !bytes.Equal(got, want) {
		t.Fatalf("%s %x in a stream:\n got %s\nwant %s", d.Name(), data, got, want)
	}
	if !bytes.Equal(data, original) {
		t.Fatalf("%s %x was modified", d.Name(), original)
	}
}

// encodedServices responds to every unary request with the same bytes.
type encodedServices struct {
	services
	response   []byte
	wasEncoded bool // the caller took the response as an rpc.Message
}

func (s *encodedServices) Invoke(_ context.Context, _ string, _, out any, _ ...grpc.CallOption) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, s.wasEncoded = out.(*rpc.Message)
	return rpc.Codec{}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(s.response)}, out)
}

func TestAMalformedResponseIsAnInternalError(t *testing.T) {
	for name, response := range map[string][]byte{
		"truncated":        wire.AppendLength(nil, 1, 5),
		"truncated header": wire.AppendBytes(nil, 1, []byte{8}),
		"invalid UTF-8":    wire.AppendBytes(nil, 2, []byte{0xff}),
	} {
		r := post(newTestGateway(t, &encodedServices{response: response}), "/v3/maintenance/status", "{}")
		if got := body(t, r); r.StatusCode != http.StatusInternalServerError || !strings.HasPrefix(got, `{"code":13,`) {
			t.Errorf("%s: %d %s", name, r.StatusCode, got)
		}
	}
}

func TestALargeResponseIsOneWebSocketMessageAndCountsAsDecoded(t *testing.T) {
	want := &pb.RangeResponse{Count: 3}
	for i := range byte(3) {
		want.Kvs = append(want.Kvs, &mvccpb.KeyValue{Value: bytes.Repeat([]byte{i}, pieceBytes)})
	}
	s := &encodedServices{response: testkit.Value(proto.Marshal(want))(t)}
	server := httptest.NewServer(newTestGateway(t, s))
	defer server.Close()
	conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+"/v3/kv/range", nil)
	testkit.Must(t, err)
	defer conn.Close()
	defer r.Body.Close()
	testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(`{}`)))
	_, text, err := conn.ReadMessage()
	testkit.Must(t, err)
	got := &pb.RangeResponse{}
	testkit.Must(t, protojson.Unmarshal(text, got))
	s.mu.Lock()
	defer s.mu.Unlock()
	if !proto.Equal(got, want) || s.wasEncoded {
		t.Errorf("%d keys; taken encoded: %t", len(got.Kvs), s.wasEncoded)
	}
}
