package httpapi

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/health"
	"kvd/internal/testkit"
)

// services responds to every request with an empty message, or with err. A stream sends one
// response per request.
type services struct {
	mu   sync.Mutex
	err  error
	last struct {
		method string
		in     proto.Message
		md     metadata.MD
		peer   string
	}
}

func (s *services) Invoke(ctx context.Context, method string, in, _ any, _ ...grpc.CallOption) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last.method, s.last.in = method, in.(proto.Message)
	s.last.md, _ = metadata.FromOutgoingContext(ctx)
	if p, ok := peer.FromContext(ctx); ok {
		s.last.peer = p.Addr.String()
	}
	return s.err
}

func (s *services) NewStream(ctx context.Context, desc *grpc.StreamDesc, _ string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	return &echo{ctx: ctx, err: s.err, lasts: desc.ClientStreams, asked: make(chan struct{}, 1<<10)}, nil
}

type echo struct {
	grpc.ClientStream
	ctx   context.Context
	err   error
	lasts bool
	asked chan struct{}
}

func (e *echo) SendMsg(any) error            { e.asked <- struct{}{}; return nil }
func (e *echo) CloseSend() error             { close(e.asked); return nil }
func (e *echo) Header() (metadata.MD, error) { return nil, nil }

func (e *echo) RecvMsg(any) error {
	select {
	case _, ok := <-e.asked:
		if !ok {
			return io.EOF
		}
		return e.err
	case <-e.ctx.Done():
		return status.FromContextError(e.ctx.Err()).Err()
	}
}

func newTestGateway(t testing.TB, to Services) http.Handler {
	t.Helper()
	g := (&member{}).gateway(Options{MaxRequestBytes: 1 << 10})
	return g.Client(to)
}

func post(h http.Handler, path, body string, header ...string) *http.Response {
	r := httptest.NewRequest(http.MethodPost, path, strings.NewReader(body))
	r.RemoteAddr = "10.1.2.3:77"
	for i := 0; i+1 < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w.Result()
}

func TestEveryRPCButOneHasARoute(t *testing.T) {
	all := testkit.Value(routes())(t)
	methods, paths := map[string]bool{}, map[string]bool{}
	for _, r := range all {
		if paths[r.path] {
			t.Errorf("%s stands for two RPCs", r.path)
		}
		methods[r.method], paths[r.path] = true, true
	}
	services := pb.File_rpc_proto.Services()
	for i := range services.Len() {
		for j := range services.Get(i).Methods().Len() {
			m := services.Get(i).Methods().Get(j)
			name := fmt.Sprintf("/%s/%s", services.Get(i).FullName(), m.Name())
			if !methods[name] && m.Name() != "RangeStream" {
				t.Errorf("%s has no path", name)
			}
		}
	}
	if len(paths) != 51 {
		t.Errorf("%d paths, and etcd has 51", len(paths))
	}
}

func TestGatewayForwardsRequestsUnchanged(t *testing.T) {
	s := &services{}
	r := post(newTestGateway(t, s), "/v3beta/kv/put", `{"key":"a2V5", "value":"dg", "lease":"7", "prevKv":true, "unknown":1}`,
		"Authorization", "tok", "Grpc-Metadata-hasleader", "true", "Cookie", "x=1")
	if got := body(t, r); r.StatusCode != 200 || got != "{}" {
		t.Fatalf("%d %q", r.StatusCode, got)
	}
	want := &pb.PutRequest{Key: []byte("key"), Value: []byte("v"), Lease: 7, PrevKv: true}
	if s.last.method != "/etcdserverpb.KV/Put" || !proto.Equal(s.last.in, want) {
		t.Errorf("%s of %v", s.last.method, s.last.in)
	}
	for key, value := range map[string]string{
		"authorization": "tok", "grpcgateway-authorization": "tok", "hasleader": "true",
		"grpcgateway-cookie": "x=1", "x-forwarded-for": "10.1.2.3",
	} {
		if got := s.last.md.Get(key); len(got) != 1 || got[0] != value {
			t.Errorf("%s is %q, want %q", key, got, value)
		}
	}
	if s.last.peer != "10.1.2.3:77" {
		t.Errorf("the caller is %q", s.last.peer)
	}
}

func TestErrorsMapToHTTPStatusCodes(t *testing.T) {
	for code, want := range map[codes.Code]int{
		codes.Canceled: 499, codes.Unknown: 500, codes.InvalidArgument: 400, codes.DeadlineExceeded: 504, codes.NotFound: 404,
		codes.AlreadyExists: 409, codes.PermissionDenied: 403, codes.ResourceExhausted: 429, codes.FailedPrecondition: 400,
		codes.Aborted: 409, codes.OutOfRange: 400, codes.Unimplemented: 501, codes.Internal: 500, codes.Unavailable: 503,
		codes.DataLoss: 500, codes.Unauthenticated: 401,
	} {
		r := post(newTestGateway(t, &services{err: status.Error(code, "why")}), "/v3/kv/put", "")
		var got struct {
			Code    codes.Code
			Message string
			Error   string
		}
		testkit.Must(t, json.Unmarshal([]byte(body(t, r)), &got))
		if r.StatusCode != want || got.Code != code || got.Message != "why" || got.Error != "why" {
			t.Errorf("%s: %d %+v", code, r.StatusCode, got)
		}
		if (code == codes.Unauthenticated) != (r.Header.Get("WWW-Authenticate") == "why") {
			t.Errorf("%s: WWW-Authenticate is %q", code, r.Header.Get("WWW-Authenticate"))
		}
	}
}

func TestOversizedBodyIsRejected(t *testing.T) {
	h := newTestGateway(t, &services{})
	long := `{"key":"` + strings.Repeat("A", int(jsonBytes(1<<10))) + `"}`
	for _, path := range []string{"/v3/kv/put", "/v3/maintenance/snapshot", "/v3/watch"} {
		if r := post(h, path, long); r.StatusCode != 429 || !strings.Contains(body(t, r), "max-request-bytes") {
			t.Errorf("%s: %d", path, r.StatusCode)
		}
	}
	if r := post(h, "/v3/kv/put", `{}`+strings.Repeat(" ", int(jsonBytes(1<<10)))); r.StatusCode != 429 {
		t.Errorf("behind the request: %d", r.StatusCode)
	}
}

func TestSizeLimitAppliesToEachRequestOfAStream(t *testing.T) {
	one := `{"create_request":{"key":"` + strings.Repeat("A", 4000) + `"}}`
	n := int(jsonBytes(1<<10))/len(one) + 2
	r := post(newTestGateway(t, &services{}), "/v3/watch", strings.Repeat(one, n))
	if got := strings.Count(body(t, r), `{"result":{}}`+"\n"); r.StatusCode != 200 || got != n {
		t.Errorf("%d, %d of %d are answered", r.StatusCode, got, n)
	}
}

func TestAMalformedRequestEndsItsStream(t *testing.T) {
	r := post(newTestGateway(t, &services{}), "/v3/watch", `{"create_request":{"key":"@"}}`)
	if got := body(t, r); r.StatusCode != 400 || !strings.Contains(got, `"error"`) || !strings.Contains(got, "invalid value for bytes field key") {
		t.Errorf("%d %s", r.StatusCode, got)
	}
}

// Patroni 4.0 reads only grpc_code, and demotes its primary after an error that it does not recognize.
func TestTheErrorOfAStreamHasTheFieldsOfEveryEtcdVersion(t *testing.T) {
	r := post(newTestGateway(t, &services{err: status.Error(codes.Unavailable, `"why"`)}), "/v3/lease/keepalive", `{"ID":"1"}`)
	const want = `{"error":{"code":14,"message":"\"why\"","grpc_code":14,"http_code":503,"http_status":"Service Unavailable"}}` + "\n"
	if got := body(t, r); r.StatusCode != 503 || got != want {
		t.Errorf("%d %s", r.StatusCode, got)
	}
}

// TestWebSocketCarriesAStream opens a WebSocket as a script in a browser does.
func TestWebSocketCarriesAStream(t *testing.T) {
	server := httptest.NewServer(newTestGateway(t, &services{}))
	defer server.Close()
	url := "ws" + strings.TrimPrefix(server.URL, "http") + "/v3/watch"
	conn, r, err := websocket.DefaultDialer.Dial(url, http.Header{"Sec-WebSocket-Protocol": {"Bearer, tok"}})
	testkit.Must(t, err)
	defer conn.Close()
	defer r.Body.Close()
	if got := r.Header.Get("Sec-WebSocket-Protocol"); got != "Bearer" {
		t.Errorf("the protocol is %q", got)
	}
	conn.SetReadDeadline(time.Now().Add(time.Minute))
	for range 3 {
		testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(`{"progress_request":{}}`)))
		if _, frame, err := conn.ReadMessage(); err != nil || string(frame) != `{"result":{}}` {
			t.Fatalf("%q, %v", frame, err)
		}
	}
	testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(`{"x`)))
	testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(`}`)))
	if _, frame, err := conn.ReadMessage(); err != nil || !strings.Contains(string(frame), `"error":{"code":3`) {
		t.Errorf("%q, %v", frame, err)
	}
	if _, _, err := conn.ReadMessage(); !websocket.IsCloseError(err, websocket.CloseNormalClosure) {
		t.Errorf("the end is %v", err)
	}
}

func TestWebSocketCarriesAUnaryCall(t *testing.T) {
	server := httptest.NewServer(newTestGateway(t, &services{}))
	defer server.Close()
	conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+"/v3/kv/put", nil)
	testkit.Must(t, err)
	defer conn.Close()
	defer r.Body.Close()
	conn.SetReadDeadline(time.Now().Add(time.Minute))
	testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(`{}`)))
	if _, frame, err := conn.ReadMessage(); err != nil || string(frame) != `{}` {
		t.Errorf("%q, %v", frame, err)
	}
}

func TestWebSocketFrameSizeIsLimited(t *testing.T) {
	server := httptest.NewServer(newTestGateway(t, &services{}))
	defer server.Close()
	conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+"/v3/watch", nil)
	testkit.Must(t, err)
	defer conn.Close()
	defer r.Body.Close()
	conn.SetReadDeadline(time.Now().Add(time.Minute))
	// The server may close the connection before it has read it all.
	conn.WriteMessage(websocket.TextMessage, make([]byte, jsonBytes(1<<10)+1))
	if _, _, err := conn.ReadMessage(); err == nil {
		t.Error("it is answered")
	}
}

func TestWebSocketsObeyCORS(t *testing.T) {
	g := (&member{}).gateway(Options{CORS: []string{"http://good.example:80"}})
	h := g.Client(&services{})
	server := httptest.NewServer(h)
	defer server.Close()
	for origin, want := range map[string]int{"": 101, "http://good.example:80": 101, "http://bad.example:80": 403} {
		header := http.Header{}
		if origin != "" {
			header.Set("Origin", origin)
		}
		conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+"/v3/watch", header)
		if r == nil {
			t.Fatal(err)
		}
		r.Body.Close()
		if err == nil {
			conn.Close()
		}
		if r.StatusCode != want {
			t.Errorf("from %q: %d, want %d", origin, r.StatusCode, want)
		}
	}
}

func FuzzAnyBodyIsAnswered(f *testing.F) {
	all := testkit.Value(routes())(f)
	for i, text := range []string{
		"", "{}", "null", "[]", `{"key":"Zm9v"}`, `{"key":1}`, `{"key":"@"}`, `{"a`, `{"compare":[{"target":"VALUE"}]}`,
		`{"create_request":{"key":"Zg=="}}{"cancel_request":{"watch_id":1}}`, `{"ID":"-1"}`, "\xff\xfe", `{"key":"\ud800"}`,
		`{"leader":{"rev":1e400}}`, strings.Repeat(`{"compare":[`, 100),
	} {
		f.Add(uint8(i), text, "Bearer x")
	}
	h := (&Server{o: Options{MaxRequestBytes: 1 << 10}, log: slog.New(slog.DiscardHandler)}).jsonGateway(&services{})
	f.Fuzz(func(t *testing.T, path uint8, text, token string) {
		to := all[int(path)%len(all)]
		r := httptest.NewRequest(http.MethodPost, to.path, strings.NewReader(text))
		r.Header["Authorization"] = []string{token}
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		if w.Code != 200 && w.Code != 400 && w.Code != 429 {
			t.Errorf("%s answers %d", to.path, w.Code)
		}
		for _, line := range strings.Split(strings.TrimSuffix(w.Body.String(), "\n"), "\n") {
			if line != "" && !json.Valid([]byte(line)) {
				t.Errorf("%s answers %q", to.path, line)
			}
		}
	})
}

// waiting is a Services whose requests block until they are canceled.
type waiting struct{ Services }

func (waiting) Invoke(ctx context.Context, _ string, _, _ any, _ ...grpc.CallOption) error {
	<-ctx.Done()
	return ctx.Err()
}

// A client waits for a lock, sends unexpected further messages, and disconnects.
func TestClosingAWebSocketCancelsItsCall(t *testing.T) {
	var calls sync.WaitGroup
	h := newTestGateway(t, waiting{})
	calls.Add(1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		defer calls.Done()
		h.ServeHTTP(w, r)
	}))
	defer server.Close()
	conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(server.URL, "http")+"/v3/lock/lock", nil)
	testkit.Must(t, err)
	defer r.Body.Close()
	for range 2 {
		testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(`{"name":"bA=="}`)))
	}
	conn.Close()
	ended := make(chan struct{})
	go func() { calls.Wait(); close(ended) }()
	select {
	case <-ended:
	case <-time.After(time.Minute):
		t.Fatal("the call goes on")
	}
}

// rejecting ends every stream with an error, once the request has been read but before the gateway has
// finished forwarding it. Its unary calls report a canceled context.
type rejecting struct{}

func (rejecting) Invoke(ctx context.Context, _ string, _, _ any, _ ...grpc.CallOption) error {
	return status.FromContextError(ctx.Err()).Err()
}

func (rejecting) NewStream(ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	return &rejectedStream{ctx: ctx, sending: make(chan struct{})}, nil
}

type rejectedStream struct {
	grpc.ClientStream
	ctx     context.Context
	sending chan struct{}
}

func (s *rejectedStream) SendMsg(any) error {
	close(s.sending)
	<-s.ctx.Done()
	runtime.Gosched() // Lets net/http notice an expired read deadline.
	return io.EOF
}

func (s *rejectedStream) Header() (metadata.MD, error) { <-s.sending; return nil, nil }
func (s *rejectedStream) RecvMsg(any) error            { return status.Error(codes.Unavailable, "no leader") }

// If a read of an HTTP/1 connection is interrupted, net/http cancels all later requests on it. Patroni
// reuses its connections, and demotes PostgreSQL when a lease renewal is canceled.
func TestAnEndedStreamDoesNotCancelLaterRequests(t *testing.T) {
	server := httptest.NewServer(newTestGateway(t, rejecting{}))
	defer server.Close()
	send := func(path string, request io.Reader, want int) (closes bool) {
		r := testkit.Value(server.Client().Post(server.URL+path, "application/json", request))(t)
		defer r.Body.Close()
		if got := body(t, r); r.StatusCode != want {
			t.Fatalf("%s: %d %s", path, r.StatusCode, got)
		}
		return r.Close
	}
	for range 200 {
		if send("/v3/lease/keepalive", strings.NewReader(`{"ID":1}`), http.StatusServiceUnavailable) {
			t.Fatal("the connection is closed after a complete request")
		}
		send("/v3/kv/range", strings.NewReader(`{}`), http.StatusOK)
	}
	unfinished, client := io.Pipe()
	defer client.Close()
	if !send("/v3/lease/keepalive", io.MultiReader(strings.NewReader(`{"ID":1}`), unfinished), http.StatusServiceUnavailable) {
		t.Error("the connection stays open in the middle of a request")
	}
}

func TestSerializableReadsWaitAtAMemberThatMayBeOutdated(t *testing.T) {
	const read = `{"key":"aw==","serializable":true}`
	for name, c := range map[string]struct {
		member         member
		isSerializable bool
	}{
		"healthy":    {member{}, true},
		"slow":       {member{symptoms: health.Problems{{Code: health.WALSlow}}}, true},
		"leaderless": {member{leaderless: true}, false},
		"hung":       {member{symptoms: health.Problems{{Code: health.WALHung}}}, false},
	} {
		to := &services{}
		post := func(path, body string) proto.Message {
			r := httptest.NewRequest(http.MethodPost, path, strings.NewReader(body))
			c.member.gateway(Options{}).Client(to).ServeHTTP(httptest.NewRecorder(), r)
			return to.last.in
		}
		alone := post("/v3/kv/range", read).(*pb.RangeRequest)
		txn := post("/v3/kv/txn", `{"success":[{"request_put":{}}],"failure":[{"request_range":`+read+`}]}`).(*pb.TxnRequest)
		if alone.Serializable != c.isSerializable || txn.Failure[0].GetRequestRange().Serializable != c.isSerializable {
			t.Errorf("a %s member gets %v and %v", name, alone, txn)
		}
	}
}
