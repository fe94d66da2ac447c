package compat

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A proxied is a proxy and the member behind it.
type proxied struct {
	*served // the proxy
	behind  *served
}

// proxiedWith starts a member and a proxy, with the flags for etcd's proxy or those for kvd's.
func proxiedWith(etcdFlags, kvdFlags []string) func(*testing.T, oracle.Binary) proxied {
	return func(t *testing.T, bin oracle.Binary) proxied {
		m := servedWith(oracle.Options{Args: []string{"--unsafe-no-fsync", "--bcrypt-cost=4"}})(t, bin)
		address := testkit.FreeAddress(t)
		o := oracle.Options{Name: "proxy", ClientURL: "http://" + address, Proxy: "on"}
		o.Args = append([]string{"--proxy-endpoints=" + m.ClientURL, "--advertise-client-urls=" + o.ClientURL}, kvdFlags...)
		if isEtcd(bin) {
			o.Proxy = oracle.ByFile
			o.Args = append([]string{
				"grpc-proxy", "start", "--endpoints=" + m.Address(), "--listen-addr=" + address,
				"--advertise-client-url=" + address, "--data-dir=" + t.TempDir(),
			}, etcdFlags...)
		}
		proxy := oracle.Launch(t, bin, o)
		testkit.Retry(t, "the proxy serves", func(ctx context.Context) error {
			_, err := pb.NewKVClient(proxy.Dial()).Range(ctx, everything())
			return err
		})
		return proxied{&served{proxy, newSide(t, proxy), proxy.Client()}, m}
	}
}

// openWatch creates a watcher on a stream of its own.
func openWatch(ctx context.Context, t *testing.T, conn *grpc.ClientConn, key string) pb.Watch_WatchClient {
	t.Helper()
	stream := testkit.Value(pb.NewWatchClient(conn).Watch(ctx))(t)
	testkit.Must(t, stream.Send(oracle.Watch(&pb.WatchCreateRequest{Key: []byte(key)})))
	if r := testkit.Value(stream.Recv())(t); r.Canceled {
		t.Fatal(r.CancelReason)
	}
	return stream
}

func TestProxyDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, proxiedWith(nil, nil), []documented[proxied]{
		{"RangeStream", "Unimplemented", "OK", func(_ *testing.T, p proxied) string {
			return p.try(op{method: methodRangeStream, req: everything()})
		}},
		{"MemberList", "lists the proxy: true", "lists the proxy: false", func(t *testing.T, p proxied) string {
			members := testkit.Value(p.client.MemberList(t.Context()))(t).Members
			return fmt.Sprint("lists the proxy: ", strings.Contains(members[0].ClientURLs[0], p.Address()))
		}},
		{"the JSON gateway", fmt.Sprint(http.StatusNotFound), "200", func(t *testing.T, p proxied) string {
			return p.post(t, "/v3/kv/range", strings.NewReader(`{"key":"aw=="}`), nil)
		}},
		{"a serializable read after a direct write", "old", "new", func(t *testing.T, p proxied) (got string) {
			for _, value := range []string{"old", "new"} {
				mustPut(t, p.behind.client, "k", value)
				got = string(testkit.Value(p.client.Get(t.Context(), "k", clientv3.WithSerializable()))(t).Kvs[0].Value)
			}
			return got
		}},
		// Both proxies differ from a member here.
		{"a watch from a compacted revision", "compacted: false", "compacted: false", func(t *testing.T, p proxied) string {
			ctx, cancel := context.WithCancel(testContext(t))
			defer cancel()
			earlier := openWatch(ctx, t, p.conn, "compacted")
			var revision int64
			for range 3 {
				revision = testkit.Value(p.behind.client.Put(ctx, "compacted", "v"))(t).Header.Revision
				testkit.Value(earlier.Recv())(t)
			}
			p.behind.must(t, put("other", "v"), put("other", "v"), kv("Compact", &pb.CompactionRequest{Revision: revision + 2, Physical: true}))
			watch := p.client.Watch(ctx, "compacted", clientv3.WithRev(revision+1))
			p.behind.must(t, put("compacted", "v"))
			return fmt.Sprint("compacted: ", !strings.HasPrefix(nextWatchResponse(t, watch), "1 events"))
		}},
		{"a client stops renewing a lease", "the proxy renews: true", "the proxy renews: false", func(t *testing.T, p proxied) string {
			const renewals = `grpc_server_msg_received_total{grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}`
			stream := testkit.Value(pb.NewLeaseClient(p.conn).LeaseKeepAlive(t.Context()))(t)
			sent := 0.0
			for { // On a busy machine, the lease may expire first.
				id := testkit.Value(p.client.Grant(t.Context(), 2))(t).ID
				testkit.Must(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}))
				testkit.Value(stream.Recv())(t)
				sent++
				time.Sleep(1500 * time.Millisecond) // etcd's proxy renews every second.
				if renews := p.behind.Metric(t, renewals) > sent; renews || !isEtcd(p.Binary) || sent == 20 {
					return fmt.Sprint("the proxy renews: ", renews)
				}
			}
		}},
		{"a slow watch client", "closed", "receives all events", func(t *testing.T, p proxied) string {
			const events = 1500 // etcd's proxy buffers 1,024 responses.
			slow := openWatch(testContext(t), t, p.Dial(grpc.WithStaticStreamWindowSize(64<<10)), "slow")
			fast := openWatch(testContext(t), t, p.conn, "slow")
			for range events {
				p.behind.must(t, put("slow", strings.Repeat("x", 1000)))
				testkit.Value(fast.Recv())(t) // Each event gets a response of its own.
			}
			for n := 0; n < events; {
				r, err := slow.Recv()
				if err != nil {
					return "closed"
				}
				n += len(r.Events)
			}
			return "receives all events"
		}},
	})
}

func TestSharedWatchesDifferAsDocumented(t *testing.T) {
	t.Parallel()
	checkDocumented(t, proxiedWith(nil, nil), []documented[proxied]{
		{"two users watch a key", "1 watchers", "2 watchers", func(t *testing.T, p proxied) string {
			atEtcd(p.Binary, 0, func() bool { return p.behind.watchers(t) == 2 }) // etcd's proxy watches for the loss of the leader.
			own := p.behind.watchers(t)
			p.behind.must(t, userAdd("ann", "pw"), grantRole("ann", "root"))
			p.behind.enableAuth(t)
			write := put("k", "v")
			for _, user := range []string{"root", "ann"} {
				write.md = p.behind.login(t, user)
				openWatch(metadata.NewOutgoingContext(testContext(t), write.md), t, p.conn, "k")
			}
			atEtcd(p.Binary, 0, func() bool {
				p.behind.must(t, write) // Watches are merged when they receive events.
				return p.behind.watchers(t) == own+1
			})
			return fmt.Sprint(p.behind.watchers(t)-own, " watchers")
		}},
	})
}

func TestLeasingDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	start := proxiedWith(
		[]string{"--experimental-leasing-prefix=" + leasedBelow, "--resolver-prefix=proxies", "--resolver-ttl=600"},
		[]string{"--proxy-leasing-prefix=" + leasedBelow, "--proxy-leasing-ttl=6s", "--proxy-resolver-prefix=proxies", "--proxy-resolver-ttl=10m"})
	checkDocumented(t, start, []documented[proxied]{
		{"the first read of a key", "owned: true", "owned: false", func(t *testing.T, p proxied) string {
			readUntilLeased(t, p.client, p.behind.client, "owned") // The proxy has a session.
			testkit.Value(p.client.Get(t.Context(), "once"))(t)
			return fmt.Sprint("owned: ", owner(t, p.behind.client, "once") != 0)
		}},
		{"a transaction whose unused branch writes", "forwarded: false", "forwarded: true", func(t *testing.T, p proxied) string {
			index := func() uint64 {
				return testkit.Value(p.behind.client.Status(t.Context(), p.behind.ClientURL))(t).RaftIndex
			}
			const n = 10
			before := index()
			for range n {
				p.must(t, txn([]*pb.RequestOp{rangeOf("owned")}, []*pb.RequestOp{putOf("owned")}))
			}
			return fmt.Sprint("forwarded: ", index()-before >= n)
		}},
		{"a write to a key without an owner", "version 2", "version 1", func(t *testing.T, p proxied) string {
			p.must(t, put("unowned", "v"))
			return fmt.Sprint("version ", testkit.Value(p.behind.client.Get(t.Context(), "unowned"))(t).Kvs[0].Version)
		}},
		{"an owner cannot renew its session", "serves: true", "serves: false", func(t *testing.T, p proxied) string {
			readUntilLeased(t, p.client, p.behind.client, "owned")
			testkit.Must(t, p.behind.Pause())
			defer p.behind.Resume()
			time.Sleep(2 * time.Second) // a third of kvd's TTL
			return fmt.Sprint("serves: ", atEtcd(p.Binary, 0, func() bool {
				ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
				defer cancel()
				_, err := p.client.Get(ctx, "owned")
				return err == nil
			}))
		}},
		{"a registered proxy stops", "1 registrations", "0 registrations", func(t *testing.T, p proxied) string {
			p.behind.awaitKeys(t.Context(), t, "proxies/", 1)
			testkit.Eventually(t, "the proxy reaches the member", func() bool { return p.try(kv("Range", everything())) == "OK" })
			p.conn.Close()
			p.client.Close()
			p.Stop()
			return fmt.Sprint(p.behind.count(t.Context(), t, "proxies/"), " registrations")
		}},
	})
}

// A relayed is a TCP gateway whose endpoint the test serves itself.
type relayed struct {
	*oracle.Member
	address, endpoint string
}

func startGateway(t *testing.T, bin oracle.Binary, env []string, flags ...string) relayed {
	t.Helper()
	g := relayed{address: testkit.FreeAddress(t), endpoint: testkit.FreeAddress(t)}
	flags = append([]string{"gateway", "start", "--listen-addr=" + g.address, "--endpoints=" + g.endpoint}, flags...)
	g.Member = oracle.Launch(t, bin, oracle.Options{Name: "gateway", Proxy: oracle.ByFile, Args: flags, Env: env})
	g.WaitLog("ready to proxy client requests")
	return g
}

const greeting = "greeting"

// serve makes the endpoint greet each connection, and respond once the request has ended.
func (g relayed) serve(t *testing.T) {
	l := testkit.Value(net.Listen("tcp", g.endpoint))(t)
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				io.WriteString(conn, greeting)
				request, _ := io.ReadAll(conn)
				if len(request) > 0 {
					time.Sleep(200 * time.Millisecond) // etcd closes the connection meanwhile.
					conn.Write(request)
				}
			}()
		}
	}()
}

// connect opens a connection, and reports whether it has reached the endpoint.
func (g relayed) connect(t *testing.T) (*net.TCPConn, bool) {
	conn := testkit.Value(net.Dial("tcp", g.address))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	_, err := io.ReadFull(conn, make([]byte, len(greeting)))
	return conn.(*net.TCPConn), err == nil
}

func TestTheGatewayDiffersAsDocumented(t *testing.T) {
	t.Parallel()
	responds := func(conn *net.TCPConn) bool {
		io.WriteString(conn, "request")
		conn.CloseWrite()
		response, _ := io.ReadAll(conn)
		return len(response) > 0
	}
	checkEach(t, []documented[oracle.Binary]{
		{"the only endpoint returns", "reached: false", "reached: true", func(t *testing.T, bin oracle.Binary) string {
			g := startGateway(t, bin, nil, "--retry-delay=1h")
			g.connect(t)
			g.serve(t)
			_, reached := g.connect(t)
			return fmt.Sprint("reached: ", reached)
		}},
		{"an endpoint without a certificate", "reached: true", "reached: false", func(t *testing.T, bin oracle.Binary) string {
			g := startGateway(t, bin, nil, "--trusted-ca-file="+testkit.NewCA(t).File("ca.crt"))
			g.serve(t)
			_, reached := g.connect(t)
			return fmt.Sprint("reached: ", reached)
		}},
		{"a half-closed connection", "closed: true", "closed: false", func(t *testing.T, bin oracle.Binary) string {
			g := startGateway(t, bin, nil)
			g.serve(t)
			return fmt.Sprint("closed: ", atEtcd(bin, 0, func() bool {
				conn, _ := g.connect(t)
				return !responds(conn)
			}))
		}},
		{"SIGTERM", "drains: false", "drains: true", func(t *testing.T, bin oracle.Binary) string {
			var flags []string
			if !isEtcd(bin) {
				flags = []string{"--drain-timeout=1h"}
			}
			g := startGateway(t, bin, nil, flags...)
			g.serve(t)
			conn, _ := g.connect(t)
			testkit.Must(t, g.Signal(syscall.SIGTERM))
			exits := atEtcd(bin, 300*time.Millisecond, func() bool { return !g.Running() })
			return fmt.Sprint("drains: ", !exits && responds(conn))
		}},
		{"no endpoint is active", "ready: true", "ready: false", func(t *testing.T, bin oracle.Binary) string {
			socket := "@kvd-test-" + testkit.FreeAddress(t)
			systemd := testkit.Value(net.ListenPacket("unixgram", socket))(t)
			defer systemd.Close()
			startGateway(t, bin, []string{"NOTIFY_SOCKET=" + socket})
			testkit.Must(t, systemd.SetDeadline(time.Now().Add(testkit.Timeout)))
			message := make([]byte, 1024)
			_, _, err := systemd.ReadFrom(message)
			testkit.Must(t, err)
			return fmt.Sprint("ready: ", strings.Contains(string(message), "READY=1"))
		}},
	})
}
