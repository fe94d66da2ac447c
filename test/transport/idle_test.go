package transport

import (
	"bytes"
	"net"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
	"kvd/test/oracle"
)

// What an idle connection may take of a member's memory, and what a member may take that has
// many of them. A connection takes 11 KiB; the rest is for garbage, which is counted and
// depends on when it was collected last.
const (
	maxBytesPerConnection = 15 << 10
	maxConnections        = 10_000
	maxTotalBytes         = 150 << 20
)

// TestIdleConnectionsTakeLittleMemory measures a member after each connection has sent one request.
func TestIdleConnectionsTakeLittleMemory(t *testing.T) {
	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil || files.Cur < maxConnections+1000 {
		t.Skipf("there may be %d files open, %v: not enough for %d connections", files.Cur, err, maxConnections)
	}
	member := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	request := rangeRequest(t)
	var conns []net.Conn
	defer func() {
		for _, c := range conns {
			c.Close()
		}
	}()
	connect := func(n int) {
		for len(conns) < n {
			conns = append(conns, askOnce(t, member.Address(), request))
		}
	}
	connect(maxConnections / 10)
	few := settled(t, member.Pid())
	connect(maxConnections)
	// If there is much garbage, this lasts until the idle member gives it back.
	testkit.Eventually(t, "the connections take little memory", func() bool {
		many := settled(t, member.Pid())
		each := (many - few) / (maxConnections - maxConnections/10)
		t.Logf("%d bytes for each connection, %d MiB for %d", each, many>>20, maxConnections)
		return each <= maxBytesPerConnection && many <= maxTotalBytes
	})
}

// rangeRequest is all that a client sends that reads one key.
func rangeRequest(t *testing.T) []byte {
	t.Helper()
	message := testkit.Value(proto.Marshal(&pb.RangeRequest{Key: []byte("key")}))(t)
	var header, out bytes.Buffer
	encoder := hpack.NewEncoder(&header)
	for _, f := range [][2]string{
		{":method", "POST"},
		{":scheme", "http"},
		{":path", rpc.Range},
		{":authority", "127.0.0.1"},
		{"content-type", "application/grpc"},
		{"user-agent", "grpc-go/1.83.2"},
		{"te", "trailers"},
	} {
		testkit.Must(t, encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}))
	}
	out.WriteString(http2.ClientPreface)
	f := http2.NewFramer(&out, nil)
	data := append([]byte{0, 0, 0, 0, byte(len(message))}, message...)
	for _, err := range []error{
		f.WriteSettings(), f.WriteSettingsAck(),
		f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: header.Bytes(), EndHeaders: true}),
		f.WriteData(1, true, data),
	} {
		testkit.Must(t, err)
	}
	return out.Bytes()
}

// askOnce connects, sends a request and reads until the answer has ended.
func askOnce(t *testing.T, address string, request []byte) net.Conn {
	t.Helper()
	conn := testkit.Value(net.Dial("tcp", address))(t)
	conn.SetDeadline(time.Now().Add(time.Minute))
	testkit.Value(conn.Write(request))(t)
	f := http2.NewFramer(nil, conn)
	for {
		frame := testkit.Value(f.ReadFrame())(t)
		if h, ok := frame.(*http2.HeadersFrame); ok && h.StreamEnded() {
			conn.SetDeadline(time.Time{})
			return conn
		}
	}
}

// settled returns what a process has of the machine's memory when that has not become less
// for some seconds: a member gives back what it does not need.
func settled(t *testing.T, pid int) int {
	t.Helper()
	least, since := 1<<62, time.Now()
	for time.Since(since) < 10*time.Second {
		if n := int(testkit.Value(testkit.Memory(pid, "RssAnon"))(t)); n < least-1<<18 {
			least, since = n, time.Now()
		}
		time.Sleep(100 * time.Millisecond)
	}
	return least
}
