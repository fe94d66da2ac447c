package daemon

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// onlyHTTP2 returns a client that offers only h2, as the health checks of some load balancers do.
func onlyHTTP2(a *testkit.CA) *http.Client {
	c := webClient(a)
	protocols := new(http.Protocols)
	protocols.SetHTTP2(true)
	c.Transport.(*http.Transport).Protocols = protocols
	return c
}

func TestHTTP2OnlyClientsAreNotMistakenForGRPC(t *testing.T) {
	d, ca := startSecure(t, "--host-whitelist=only.example", "--max-request-bytes=1000")
	c, both := onlyHTTP2(ca), webClient(ca)
	defer c.CloseIdleConnections()
	request := func(ctx context.Context, method, path, body string) *http.Request {
		r := testkit.Value(http.NewRequestWithContext(ctx, method, "https://"+d.client(t)+path, strings.NewReader(body)))(t)
		return r
	}
	for _, q := range []struct {
		method, path, body string
		status             int
		part               string // expected in the response
	}{
		{"GET", "/health", "", 200, `{"health":"true","reason":""}`},
		{"HEAD", "/health", "", 405, ""},
		{"GET", "/version", "", 200, `"etcdserver":"3.7.`},
		{"GET", "/metrics", "", 200, "etcd_server_has_leader 1"},
		{"GET", "/nothing", "", 404, "404 page not found"},
		{"POST", "/v3/kv/put", `{"key":"aw==","value":"dg=="}`, 200, `"revision":"2"`},
		{"POST", "/v3/kv/range", `{"key":"aw=="}`, 200, `"value":"dg=="`},
		{"POST", "/v3/kv/put", `{"key":"` + strings.Repeat("a", 2<<20) + `"}`, 429, "max-request-bytes"},
	} {
		status, head, body := roundTrip(t, c, request(t.Context(), q.method, q.path, q.body))
		if status != q.status || !strings.Contains(body, q.part) {
			t.Errorf("%s %s: %d, %.200s", q.method, q.path, status, body)
		}
		asUsual, usual, _ := roundTrip(t, both, request(t.Context(), q.method, q.path, q.body))
		if status != asUsual || head.Get("Content-Type") != usual.Get("Content-Type") {
			t.Errorf("%s %s: %d with %v, by HTTP/1 %d with %v", q.method, q.path, status, head, asUsual, usual)
		}
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	answer := testkit.Value(c.Do(request(ctx, "POST", "/v3/watch", `{"create_request":{"key":"aw=="}}`)))(t)
	defer answer.Body.Close()
	lines := bufio.NewReader(answer.Body)
	for _, part := range []string{`"created":true`, `"value":"bmV3"`} {
		if line, err := lines.ReadString('\n'); err != nil || !strings.Contains(line, part) {
			t.Fatalf("the watch says %q, %v; no %s", line, err, part)
		}
		roundTrip(t, c, request(t.Context(), "POST", "/v3/kv/put", `{"key":"aw==","value":"bmV3"}`))
	}
	watchers := func() bool {
		_, _, body := roundTrip(t, c, request(t.Context(), "GET", "/metrics", ""))
		return strings.Contains(body, "\netcd_debugging_mvcc_watcher_total 0\n")
	}
	if watchers() {
		t.Error("the watch is not counted")
	}
	cancel()
	io.Copy(io.Discard, lines)
	testkit.Eventually(t, "the watch has ended", watchers)
	testkit.Must(t, d.stop(t))
}

func TestGRPCOnlyPortsServeNoHTTP(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("here")
	d := start(t, append(flags(t.TempDir()),
		"--listen-client-urls=https://127.0.0.1:0", "--listen-client-http-urls=https://127.0.0.1:0",
		"--cert-file="+ca.File("here.crt"), "--key-file="+ca.File("here.key"),
	)...)
	r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+d.client(t)+"/health", nil))(t)
	if status, _, body := roundTrip(t, onlyHTTP2(ca), r); status != http.StatusUnsupportedMediaType {
		t.Errorf("%d: %s", status, body)
	}
}

// Reverse proxies send both gRPC and plain HTTP requests on one connection.
func TestOneConnectionCarriesBothGRPCAndHTTP(t *testing.T) {
	d, ca := startSecure(t)
	transport := webClient(ca).Transport.(*http.Transport)
	transport.ForceAttemptHTTP2 = true
	conn := testkit.Value(transport.NewClientConn(t.Context(), "https", d.client(t)))(t)
	defer conn.Close()
	for _, q := range []struct{ method, path, kind, body, part, status string }{
		{"GET", "/health", "", "", `"true"`, ""},
		{"POST", "/etcdserverpb.KV/Put", "application/grpc", "\x00\x00\x00\x00\x06\x0a\x01k\x12\x01v", "", "0"},
		{"POST", "/v3/kv/range", "application/json", `{"key":"aw=="}`, `"value":"dg=="`, ""},
		{"POST", "/etcdserverpb.KV/Put", "application/grpc", "\x00\x00\x00\x00\x00", "", "3"},
	} {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), q.method, "https://"+d.client(t)+q.path, strings.NewReader(q.body)))(t)
		r.Header.Set("Content-Type", q.kind)
		answer := testkit.Value(conn.RoundTrip(r))(t)
		body, err := io.ReadAll(answer.Body)
		if code := answer.Header.Get("Grpc-Status") + answer.Trailer.Get("Grpc-Status"); err != nil || code != q.status || !strings.Contains(string(body), q.part) {
			t.Errorf("%s: %q with status %q, %v", q.path, body, code, err)
		}
	}
}

func TestStreamsOnAMixedConnectionEndWithEitherSide(t *testing.T) {
	d, ca := startSecure(t)
	conn := dialAs(t, ca, "proxy", d.client(t), "http/1.1")
	watch := func(ctx context.Context) pb.Watch_WatchClient {
		w := testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)
		testkit.Must(t, w.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("a")}}}))
		testkit.Value(w.Recv())(t)
		return w
	}
	ctx, cancel := context.WithCancel(t.Context())
	watch(ctx)
	stays := watch(t.Context())
	cancel()
	testkit.Eventually(t, "one watch has ended", func() bool { return d.metrics(t)["etcd_debugging_mvcc_watcher_total"] == 1 })
	testkit.Value(pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("a"), Value: make([]byte, 1<<19)}))(t)
	if got, err := stays.Recv(); err != nil || len(got.Events[0].Kv.Value) != 1<<19 {
		t.Errorf("the watch gets no large event: %v", err)
	}
	testkit.Must(t, d.stop(t))
	if _, err := stays.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("a stop ends the watch with %v", err)
	}
}

func TestAJSONRangeMayTakeHalfOfTheRangeBudget(t *testing.T) {
	d := start(t, flags(t.TempDir(), "--range-memory-bytes=5MiB")...)
	c := d.dial(t)
	readAll := func() (status int, body string) {
		all := strings.NewReader(`{"key":"AA==","range_end":"AA=="}`)
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+d.client(t)+"/v3/kv/range", all))(t)
		status, _, body = roundTrip(t, http.DefaultClient, r)
		return status, body
	}
	for _, key := range []string{"a", "b"} {
		testkit.Must(t, put(t, c, key, strings.Repeat("v", 1<<20)))
	}
	if status, body := readAll(); status != http.StatusOK || strings.Count(body, `"value"`) != 2 {
		t.Errorf("a response of 2 MiB: %d %.200s", status, body)
	}
	testkit.Must(t, put(t, c, "c", strings.Repeat("v", 1<<20)))
	if status, body := readAll(); status != http.StatusTooManyRequests || !strings.Contains(body, "range-memory-bytes") {
		t.Errorf("a response of 3 MiB: %d %.200s", status, body)
	}
}
