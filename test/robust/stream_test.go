package robust

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// Clients vanish in the middle of their streams. Nothing may leak, and other clients must be unaffected.
func TestBrokenStreamsLeaveNothingBehind(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: slowElections})
	keys := pb.NewKVClient(m.Dial())
	for i := range 200 {
		testkit.Value(keys.Put(context.Background(), &pb.PutRequest{Key: fillKey(i), Value: make([]byte, 20<<10)}))(t)
	}
	baseline := m.Metric(t, "go_goroutines")
	for range 40 {
		abandonStreams(t, m)
	}
	const slack = 30 // of the idle connection that asks, and of the runtime
	testkit.Must(t, testkit.RetryFor(callTimeout, func(context.Context) error {
		watchers, goroutines := m.Metric(t, "etcd_debugging_mvcc_watcher_total"), m.Metric(t, "go_goroutines")
		if watchers != 0 || goroutines > baseline+slack {
			return fmt.Errorf("%v watchers and %v goroutines are left; %v goroutines before", watchers, goroutines, baseline)
		}
		return nil
	}))
	if _, err := keys.Put(context.Background(), &pb.PutRequest{Key: []byte("after")}); err != nil {
		t.Error(err)
	}
}

// abandonStreams opens streams of every kind on one connection and cuts it off while
// answers are on their way.
func abandonStreams(t *testing.T, m *oracle.Member) {
	t.Helper()
	var socket net.Conn
	conn := m.Dial(grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		var err error
		socket, err = new(net.Dialer).DialContext(ctx, "tcp", address)
		return socket, err
	}))
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	watch := testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)
	for range 5 {
		testkit.Must(t, watch.Send(watchFrom(2)))
	}
	testkit.Value(watch.Recv())(t)
	alive, err := pb.NewLeaseClient(conn).LeaseKeepAlive(ctx)
	if err == nil {
		err = alive.Send(&pb.LeaseKeepAliveRequest{ID: 1})
	}
	testkit.Must(t, err)
	list, err := pb.NewKVClient(conn).RangeStream(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if err == nil {
		_, err = list.Recv()
	}
	testkit.Must(t, err)
	testkit.Value(pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{}))(t)
	socket.(*net.TCPConn).SetLinger(0) // a reset instead of an orderly end
	socket.Close()
}

// What is no protocol at all, on the port for clients and on that for peers,
// is turned away.
func TestMemberSurvivesGarbageOnItsPorts(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.UnderTest(t), oracle.Options{Args: slowElections})
	preface := "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	noise := make([]byte, 64<<10)
	random := rand.New(rand.NewPCG(1, 2))
	for i := range noise {
		noise[i] = byte(random.Uint32())
	}
	for _, address := range []string{m.Address(), strings.TrimPrefix(m.PeerURL, "http://")} {
		for name, said := range map[string][]byte{
			"nothing":               nil,
			"half a preface":        []byte(preface[:10]),
			"a preface, then noise": append([]byte(preface), noise...),
			"noise":                 noise,
			"a TLS hello":           {0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc},
			"half a request":        []byte("GET /health HTTP/1.1\r\nHost: x\r\n"),
			"a bad request":         []byte("GET /health\x00 HTTP/9.9\r\n\r\n"),
			"endless headers":       append([]byte("GET /health HTTP/1.1\r\nX: "), bytes.Repeat([]byte{'a'}, 2<<20)...),
			"a body without an end": []byte("POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999\r\n\r\n{"),
		} {
			conn, err := net.Dial("tcp", address)
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			t.Cleanup(func() { conn.Close() })                     // kept open: others must be served meanwhile
			conn.SetWriteDeadline(time.Now().Add(2 * time.Second)) // the server may have hung up
			conn.Write(said)
		}
	}
	for i := range 20 {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		if _, err := pb.NewKVClient(m.Dial()).Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "%d", i)}); err != nil {
			t.Errorf("put beside garbage: %v", err)
		}
		cancel()
	}
	m.Stop()
}
