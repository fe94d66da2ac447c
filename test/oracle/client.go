package oracle

import (
	"cmp"
	"context"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
)

// Address is where clients connect, host:port.
func (m *Member) Address() string {
	if m.TLS != nil {
		return strings.TrimPrefix(m.ClientURL, "https://")
	}
	return strings.TrimPrefix(m.ClientURL, "http://")
}

// Get sends an HTTP GET request to the client port.
func (m *Member) Get(ctx context.Context, path string) (status int, body string, err error) {
	return m.get(ctx, m.ClientURL+path)
}

// Probe is like Get, but uses the metrics port if the member has one.
func (m *Member) Probe(ctx context.Context, path string) (status int, body string, err error) {
	return m.get(ctx, cmp.Or(m.MetricsURL, m.ClientURL)+path)
}

func (m *Member) get(ctx context.Context, url string) (status int, body string, err error) {
	ctx, cancel := context.WithTimeout(ctx, SettleTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return 0, "", err
	}
	resp, err := m.http.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(b), err
}

// Dial returns a connection to the client port that retries nothing. It is closed when the test ends.
func (m *Member) Dial(more ...grpc.DialOption) *grpc.ClientConn {
	m.t.Helper()
	security := insecure.NewCredentials()
	if m.TLS != nil {
		security = credentials.NewTLS(m.TLS)
	}
	conn, err := grpc.NewClient("passthrough:///"+m.Address(), append([]grpc.DialOption{
		grpc.WithTransportCredentials(security),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
		grpc.WithContextDialer(m.Connect),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30), grpc.MaxCallSendMsgSize(1<<30)),
	}, more...)...)
	testkit.Must(m.t, err)
	m.t.Cleanup(func() { conn.Close() })
	return conn
}

// Client returns an etcd client whose only endpoint is this member, so it retries nothing at another. It is closed
// when the test ends.
func (m *Member) Client() *clientv3.Client {
	m.t.Helper()
	return m.client(m.t)
}

func (m *Member) client(t testing.TB) *clientv3.Client {
	t.Helper()
	return NewClient(t, clientv3.Config{
		Endpoints:   []string{m.ClientURL},
		TLS:         m.TLS,
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(m.Connect)},
	})
}

// NewClient returns an etcd client that logs nothing and is closed when the test ends.
func NewClient(t testing.TB, config clientv3.Config) *clientv3.Client {
	t.Helper()
	config.Logger = zap.NewNop()
	client := testkit.Value(clientv3.New(config))(t)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// HoldSession opens a session, as a lock or an election does, and keeps it alive until the test ends. The function
// that it returns reports whether Go's client has given the session up. The client does so after one TTL without a
// response, even if the lease still exists.
func HoldSession(t testing.TB, client *clientv3.Client, ttl time.Duration) (isLost func() bool) {
	t.Helper()
	var lease *clientv3.LeaseGrantResponse
	testkit.Retry(t, "a session's lease is granted", func(ctx context.Context) (err error) {
		lease, err = client.Grant(ctx, int64(ttl.Seconds()))
		return err
	})
	renewals := testkit.Value(client.KeepAlive(t.Context(), lease.ID))(t)
	// Until its first renewal, the client applies a shorter timeout than the TTL.
	if testkit.Receive(t, "a session's first renewal", renewals) == nil {
		t.Fatal("a session has ended before its first renewal")
	}
	session := testkit.Value(concurrency.NewSession(client, concurrency.WithLease(lease.ID)))(t)
	t.Cleanup(session.Orphan)
	return func() bool { return session.Ctx().Err() != nil }
}

// Metric returns the value of a series in /metrics, which must exist.
func (m *Member) Metric(t testing.TB, series string) float64 {
	t.Helper()
	_, text, err := m.Probe(context.Background(), "/metrics")
	testkit.Must(t, err)
	for line := range strings.Lines(text) {
		if value, ok := strings.CutPrefix(line, series+" "); ok {
			return testkit.Value(strconv.ParseFloat(strings.TrimSpace(value), 64))(t)
		}
	}
	t.Fatalf("%s shows no %s", m.Name, series)
	return 0
}

// Op wraps a Range, Put, DeleteRange or Txn request as an operation of a transaction.
func Op(request proto.Message) *pb.RequestOp {
	switch r := request.(type) {
	case *pb.RangeRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
	case *pb.PutRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
	case *pb.DeleteRangeRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: request.(*pb.TxnRequest)}}
}

// Watch returns the request that creates a watch on a stream.
func Watch(create *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

// ProgressRequest returns the request that asks a watch stream for its progress.
func ProgressRequest() *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
}
