package robust

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
	"kvd/test/oracle"
)

// A lateCluster has a member that restarts without a path to its peers. That member has a client port of each kind.
type lateCluster struct {
	*cluster
	late           *oracle.Member
	ca             *testkit.CA
	secure         string // host:port
	unixURL, local string // the paths of a client URL and of kvd's local socket
}

func newLateCluster(t *testing.T, bin oracle.Binary) *lateCluster {
	c := &lateCluster{ca: testkit.NewCA(t), local: oracle.NewHost(t, "late").Socket()}
	c.unixURL = filepath.Join(filepath.Dir(c.local), "client")
	testkit.Must(t, os.MkdirAll(filepath.Dir(c.local), 0o700))
	network := oracle.NewNetworkOf(t, 3)
	address := network.Hosts[2].Address
	c.secure = address + ":2479"
	c.cluster = newClusterOf(t, bin, oracle.ClusterOptions{Size: 3, Net: network, Member: func(i int, o *oracle.Options) {
		o.Args = append(o.Args, "--bcrypt-cost=4")
		if bin.Name != "etcd" {
			o.Args = append(o.Args, "--allow-insecure-listen")
		}
		if i != 2 {
			return
		}
		cert := c.ca.Issue("late", testkit.Hosts(address))
		o.SecondClientURL = "https://" + c.secure + ",unix://" + c.unixURL
		o.MetricsURL = "http://" + address + ":2381"
		o.Args = append(o.Args, "--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile)
		if bin.Name != "etcd" {
			o.Args = append(o.Args, "--local-socket="+c.local)
		}
	}})
	c.late = c.Members[2]
	return c
}

// returnIsolated starts the stopped member, and waits until it has loaded its data and campaigns in vain.
func (c *lateCluster) returnIsolated() {
	c.Net.Split([]int{2}, []int{0, 1})
	c.Launch(2)
	testkit.Eventually(c.t, "the member campaigns", func() bool { return strings.Contains(c.late.Log(), "is starting a new election") })
}

func (c *lateCluster) put(member int, key, value string) {
	testkit.Retry(c.t, "a put", func(ctx context.Context) error { return errOf(c.Client(c.t, member).Put(ctx, key, value)) })
}

// dialers returns a function that connects to each plaintext client port of the late member.
func (c *lateCluster) dialers() map[string]func() net.Conn {
	opened := func(conn net.Conn, err error) net.Conn {
		testkit.Must(c.t, err)
		c.t.Cleanup(func() { conn.Close() })
		testkit.Must(c.t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		return conn
	}
	return map[string]func() net.Conn{
		"tcp":  func() net.Conn { return opened(c.late.Connect(c.t.Context(), c.late.Address())) },
		"unix": func() net.Conn { return opened(net.Dial("unix", c.unixURL)) },
	}
}

// dialTLS returns a connection whose handshake has not begun.
func (c *lateCluster) dialTLS() *tls.Conn {
	conn := tls.Client(testkit.Value(c.late.Connect(c.t.Context(), c.secure))(c.t), &tls.Config{InsecureSkipVerify: true})
	c.t.Cleanup(func() { conn.Close() })
	return conn
}

func jsonRequest(path string, body any) []byte {
	text, _ := json.Marshal(body)
	return fmt.Appendf(nil, "POST %s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s", path, len(text), text)
}

func jsonPut(key, value string) []byte {
	return jsonRequest("/v3/kv/put", map[string][]byte{"key": []byte(key), "value": []byte(value)})
}

// An eagerClient sends gRPC requests without waiting for the server's preface, as Rust's library does.
type eagerClient struct {
	*http2.Framer
	t *testing.T
}

func newEagerClient(t *testing.T, conn net.Conn) eagerClient {
	testkit.Value(io.WriteString(conn, http2.ClientPreface))(t)
	c := eagerClient{http2.NewFramer(conn, conn), t}
	c.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	testkit.Must(t, c.WriteSettings(http2.Setting{ID: http2.SettingEnablePush}))
	return c
}

func (c eagerClient) put(stream uint32, key, value string) {
	var header bytes.Buffer
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", rpc.Put}, {":authority", "m"}, {"content-type", "application/grpc"},
	} {
		testkit.Must(c.t, hpack.NewEncoder(&header).WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true}))
	}
	message := testkit.Value(proto.Marshal(&pb.PutRequest{Key: []byte(key), Value: []byte(value)}))(c.t)
	testkit.Must(c.t, c.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: header.Bytes(), EndHeaders: true}))
	testkit.Must(c.t, c.WriteData(stream, true, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)))
}

// await reads until a stream has ended.
func (c eagerClient) await(stream uint32) {
	for {
		switch f := testkit.Value(c.ReadFrame())(c.t).(type) {
		case *http2.SettingsFrame:
			if !f.IsAck() {
				testkit.Must(c.t, c.WriteSettingsAck())
			}
		case *http2.MetaHeadersFrame:
			if f.StreamID == stream && f.StreamEnded() {
				return
			}
		}
	}
}

// The member has missed a change of the key, and that authentication was enabled.
func TestAStartingMemberIsSilentOnItsClientPorts(t *testing.T) {
	t.Parallel()
	for _, bin := range []oracle.Binary{oracle.UnderTest(t), oracle.Etcd(t)} {
		t.Run(bin.Name, func(t *testing.T) {
			t.Parallel()
			c := newLateCluster(t, bin)
			c.put(2, "secret", "old")
			c.late.Stop()
			c.put(0, "secret", "new")
			for _, command := range []string{"user add root:password", "user grant-role root root", "auth enable"} {
				args := append(c.Net.Hosts[0].Enter(), oracle.Kvctl(t).Path, "--endpoints="+c.Members[0].ClientURL, "--command-timeout=1m")
				testkit.Output(t, args[0], append(args[1:], strings.Fields(command)...)...)
			}
			c.returnIsolated()
			c.wantSilence()
			for path, want := range map[string]int{
				"/livez": http.StatusOK, "/health?serializable=true": http.StatusOK, "/metrics": http.StatusOK,
				"/readyz": http.StatusServiceUnavailable,
			} {
				if status, body, err := c.late.Probe(t.Context(), path); status != want {
					t.Errorf("%s on the metrics port: %d %s %v", path, status, body, err)
				}
			}
			if bin.Name != "etcd" {
				c.wantRecoveryOnTheLocalSocket()
				c.late.Stop()
			}
		})
	}
}

// wantSilence sends requests in every protocol, and waits for longer than a member takes to enter recovery mode.
func (c *lateCluster) wantSilence() {
	ctx, cancel := context.WithTimeout(c.t.Context(), 6*election)
	defer cancel()
	deadline, _ := ctx.Deadline()
	var clients sync.WaitGroup
	defer clients.Wait()
	for network, dial := range c.dialers() {
		for _, request := range []string{
			"GET /version HTTP/1.0\r\n\r\n", "GET /livez HTTP/1.0\r\n\r\n", "GET /metrics HTTP/1.0\r\n\r\n",
			string(jsonRequest("/v3/kv/range", map[string]any{"key": []byte("secret"), "serializable": true})),
			http2.ClientPreface + "\x00\x00\x00\x04\x00\x00\x00\x00\x00", // the empty SETTINGS frame of Go's client
		} {
			conn := dial()
			testkit.Must(c.t, conn.SetDeadline(deadline))
			testkit.Value(io.WriteString(conn, request))(c.t)
			clients.Go(func() {
				if got, err := io.ReadAll(conn); len(got) > 0 || !os.IsTimeout(err) {
					c.t.Errorf("%s: the response to %.20q is %.40q and %v", network, request, got, err)
				}
			})
		}
	}
	if err := c.dialTLS().HandshakeContext(ctx); !errors.Is(err, context.DeadlineExceeded) {
		c.t.Errorf("the TLS handshake ends with %v", err)
	}
}

func (c *lateCluster) wantRecoveryOnTheLocalSocket() {
	t := c.t
	for _, tool := range []oracle.Binary{oracle.Kvctl(t), oracle.Etcdctl(t)} {
		for command, want := range map[string]string{
			"endpoint status":            "has not caught up",
			"get secret --consistency=s": "old",
		} {
			testkit.Contains(t, tool.MustRun(t, append(strings.Fields(command), "--endpoints=unix://"+c.local, "--command-timeout=1m")...), want)
		}
	}
	save := []string{"snapshot", "save", filepath.Join(t.TempDir(), "db"), "--endpoints=unix://" + c.local, "--command-timeout=1m"}
	testkit.Contains(t, oracle.Etcdctl(t).MustRun(t, save...), "saved")
	output, err := oracle.Kvctl(t).Run(t, save...)
	testkit.Contains(t, output, "saved", "has no leader")
	if err == nil {
		t.Error("kvctl has not failed for a snapshot that may be stale")
	}
	args := append(c.Net.Hosts[2].Enter(), oracle.Kvctl(t).Path, "doctor", "--endpoints=unix://"+c.local)
	report, _ := oracle.Binary{Path: args[0]}.Run(t, args[1:]...) // It finds problems.
	testkit.Contains(t, report, "quorum")
}

// The clients give up, and write newer values at another member, just before the path returns. etcd is no control: it
// reads such requests too, and relies on their cancellation being faster than their proposal.
func TestARequestThatWasAbandonedAtAStartingMemberNeverTakesEffect(t *testing.T) {
	t.Parallel()
	c := newLateCluster(t, oracle.UnderTest(t))
	c.late.Stop()
	c.returnIsolated()
	want := map[string]string{}
	var giveUp, collect []func() error
	for network, dial := range c.dialers() {
		for i := range 20 {
			key := func(how string) string {
				key := fmt.Sprint(network, " ", how, " ", i)
				want[key] = "newer"
				return key
			}
			small, large, closed, reset := dial(), dial(), dial(), newEagerClient(t, dial())
			testkit.Value(small.Write(jsonPut(key("JSON"), "abandoned")))(t)
			// The end of this request stays at the client, and so does the close that follows it.
			testkit.Must(t, large.(interface{ SetWriteBuffer(int) error }).SetWriteBuffer(200<<10))
			testkit.Value(large.Write(jsonPut(key("large JSON"), strings.Repeat("x", 120<<10))))(t)
			newEagerClient(t, closed).put(1, key("closed gRPC"), "abandoned")
			reset.put(1, key("reset gRPC"), "abandoned")
			waiting := key("waiting gRPC")
			want[waiting] = "patient"
			reset.put(3, waiting, "patient")
			giveUp = append(giveUp, small.Close, large.Close, closed.Close, func() error { return reset.WriteRSTStream(1, http2.ErrCodeCancel) })
			collect = append(collect, func() error { reset.await(3); return nil })
		}
		patient := dial()
		want[network+" waiting JSON"] = "patient"
		testkit.Value(patient.Write(jsonPut(network+" waiting JSON", "patient")))(t)
		collect = append(collect, func() error { return errOf(io.ReadAll(patient)) })
	}
	// A TLS client cannot send its request before the handshake.
	gone, patient, written := c.dialTLS(), c.dialTLS(), make(chan error, 2)
	want["TLS"], want["waiting TLS"] = "newer", "patient"
	go func() { written <- errOf(gone.Write(jsonPut("TLS", "abandoned"))) }()
	go func() { written <- errOf(patient.Write(jsonPut("waiting TLS", "patient"))) }()
	giveUp = append(giveUp, gone.NetConn().Close, func() error { <-written; return nil })
	collect = append(collect, func() error { return <-written }, func() error { return errOf(io.ReadAll(patient)) })

	for _, step := range giveUp {
		testkit.Must(t, step())
	}
	for key, value := range want {
		if value == "newer" {
			c.put(0, key, value)
		}
	}
	c.Net.Heal()
	for _, step := range collect {
		testkit.Must(t, step())
	}
	c.late.Stop() // Its requests have ended.
	var got *pb.RangeResponse
	testkit.Retry(t, "a read", func(ctx context.Context) (err error) {
		got, err = pb.NewKVClient(c.Dial(0)).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, grpc.WaitForReady(true))
		return err
	})
	for _, kv := range got.Kvs {
		if value, ok := want[string(kv.Key)]; ok && string(kv.Value) != value {
			t.Errorf("%s is %.10q, want %q", kv.Key, kv.Value, value)
		}
		delete(want, string(kv.Key))
	}
	if len(want) > 0 {
		t.Errorf("missing: %v", want)
	}
}
