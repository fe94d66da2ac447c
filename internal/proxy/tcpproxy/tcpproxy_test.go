package tcpproxy

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

func TestBytesPassUnchangedAndHalfCloseIsForwarded(t *testing.T) {
	member := echo(t, "m")
	r, _, _, _ := run(t, Options{Endpoints: []string{"http://" + member.Addr().String()}}, nil)
	big := make([]byte, 3<<20)
	rand.Read(big)
	for _, word := range []string{"", "hello", string(big)} {
		got, err := exchange(r.listener.Addr(), word)
		if err != nil || got != "m:"+word {
			t.Errorf("%d bytes came back of %d: %v", len(got), len(word)+2, err)
		}
	}
}

func TestMemberResetClosesTheClientConnection(t *testing.T) {
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer l.Close()
	r, _, _, _ := run(t, Options{Endpoints: []string{l.Addr().String()}}, nil)
	checked, err := l.Accept() // the first probe
	testkit.Must(t, err)
	checked.Close()
	client := testkit.Value(net.Dial("tcp", r.listener.Addr().String()))(t)
	defer client.Close()
	member := testkit.Value(l.Accept())(t)
	testkit.Must(t, member.(*net.TCPConn).SetLinger(0)) // a reset, as when a member is killed
	testkit.Must(t, member.Close())
	client.SetDeadline(time.Now().Add(time.Minute))
	if _, err := io.Copy(io.Discard, client); err != nil && strings.Contains(err.Error(), "timeout") {
		t.Error("the client still waits")
	}
	testkit.Eventually(t, "no connection is held", func() bool { return r.clients.Load() == 0 })
}

func TestFailedEndpointIsSkippedUntilItRecovers(t *testing.T) {
	place := testkit.FreeAddress(t)
	alive := echo(t, "alive")
	r, out, status, _ := run(t, Options{Endpoints: []string{place, alive.Addr().String()}, RetryDelay: time.Hour}, nil)
	for range 6 {
		if got, err := exchange(r.listener.Addr(), "x"); err != nil || got != "alive:x" {
			t.Fatalf("%q, %v", got, err)
		}
	}
	testkit.Eventually(t, "one of two is active", func() bool { text, ready := status.now(); return ready && strings.Contains(text, "1 of 2") })
	if !strings.Contains(out.String(), "failed to activate endpoint") {
		t.Errorf("the endpoint is not logged in\n%s", out)
	}

	back := testkit.Value(net.Listen("tcp", place))(t)
	serveEcho(t, back, "back")
	r.Retry()
	testkit.Eventually(t, "both are active", func() bool { active, _ := r.targets.counts(); return active == 2 })
	received := map[string]bool{}
	for range 4 {
		got := testkit.Value(exchange(r.listener.Addr(), ""))(t)
		received[got] = true
	}
	if !received["alive:"] || !received["back:"] {
		t.Errorf("got %v", received)
	}
}

func TestAnEndpointIsTriedAgainAfterTheRetryDelay(t *testing.T) {
	place := testkit.FreeAddress(t)
	_, _, status, _ := run(t, Options{Endpoints: []string{place}, RetryDelay: 20 * time.Millisecond}, nil)
	testkit.Eventually(t, "the status shows no active endpoint", func() bool { text, ready := status.now(); return !ready && strings.Contains(text, "0 of 1") })
	back := testkit.Value(net.Listen("tcp", place))(t)
	serveEcho(t, back, "back")
	testkit.Eventually(t, "it is ready", func() bool { _, ready := status.now(); return ready })
}

// In this situation, etcd's gateway rejects clients until the retry delay has passed.
func TestInactiveEndpointsAreTriedWhenAllHaveFailed(t *testing.T) {
	place := testkit.FreeAddress(t)
	r, out, _, _ := run(t, Options{Endpoints: []string{place}, RetryDelay: time.Hour}, nil)
	for range 2 {
		if got, err := exchange(r.listener.Addr(), "x"); got != "" {
			t.Fatalf("%q, %v", got, err)
		}
	}
	testkit.Eventually(t, "it is logged", func() bool { return strings.Contains(out.String(), "rejecting client connections") })
	if n := strings.Count(out.String(), "rejecting client connections"); n != 1 {
		t.Errorf("it is logged %d times", n)
	}
	back := testkit.Value(net.Listen("tcp", place))(t)
	serveEcho(t, back, "back")
	if got, err := exchange(r.listener.Addr(), "x"); err != nil || got != "back:x" {
		t.Errorf("%q, %v", got, err)
	}
}

func TestClientsBeyondTheLimitWait(t *testing.T) {
	member := echo(t, "m")
	r, _, _, _ := run(t, Options{Endpoints: []string{member.Addr().String()}, MaxConnections: 2}, nil)
	var first []net.Conn
	for range 2 {
		conn, err := net.Dial("tcp", r.listener.Addr().String())
		testkit.Must(t, err)
		defer conn.Close()
		_, err = conn.Write([]byte("x"))
		testkit.Must(t, err)
		first = append(first, conn)
	}
	testkit.Eventually(t, "both are taken", func() bool { return r.clients.Load() == 2 })
	responded := make(chan string, 1)
	go func() { got, _ := exchange(r.listener.Addr(), "third"); responded <- got }()
	select {
	case got := <-responded:
		t.Fatalf("the third client was served: %q", got)
	case <-time.After(200 * time.Millisecond):
	}
	testkit.Must(t, first[0].Close())
	if got := <-responded; got != "m:third" {
		t.Errorf("the third got %q", got)
	}
}

func TestStopClosesConnectionsAfterTheGracePeriod(t *testing.T) {
	member := echo(t, "m")
	for _, c := range []struct {
		what  string
		grace time.Duration
		busy  bool // The connection finishes on its own.
	}{{"busy", time.Minute, true}, {"idle", 10 * time.Millisecond, false}} {
		r, _, _, cancel := run(t, Options{Listen: testkit.FreeAddress(t), Endpoints: []string{member.Addr().String()}, Grace: c.grace}, nil)
		conn, err := net.Dial("tcp", r.listener.Addr().String())
		testkit.Must(t, err)
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(time.Minute))
		_, err = conn.Write([]byte("x"))
		testkit.Must(t, err)
		testkit.Eventually(t, "it is passed on", func() bool { r.mu.Lock(); defer r.mu.Unlock(); return len(r.conns) == 2 })
		cancel()
		testkit.Eventually(t, "no client is accepted", func() bool {
			conn, err := net.Dial("tcp", r.listener.Addr().String())
			if err == nil {
				conn.Close()
			}
			return err != nil
		})
		want := ""
		if c.busy {
			want = "m:x"
			testkit.Must(t, conn.(*net.TCPConn).CloseWrite())
		}
		if got, err := io.ReadAll(conn); string(got) != want || c.busy && err != nil {
			t.Errorf("the %s one got %q, %v", c.what, got, err)
		}
	}
}

func TestConcurrentConnectionsAreForwarded(t *testing.T) {
	one, two := echo(t, "m"), echo(t, "m")
	r, _, _, _ := run(t, Options{Endpoints: []string{one.Addr().String(), two.Addr().String()}}, nil)
	var all sync.WaitGroup
	word := strings.Repeat("w", 10_000)
	for range 100 {
		all.Go(func() {
			if got, err := exchange(r.listener.Addr(), word); err != nil || got != "m:"+word {
				t.Errorf("%d bytes, %v", len(got), err)
			}
		})
	}
	all.Wait()
	testkit.Eventually(t, "no connection is held", func() bool { r.mu.Lock(); defer r.mu.Unlock(); return len(r.conns) == 0 })
}

// A host that is gone acknowledges nothing, and by default the kernel would retransmit for 15
// minutes.
func TestMemberConnectionsHaveAUserTimeout(t *testing.T) {
	member := echo(t, "m")
	r, _, _, _ := run(t, Options{Endpoints: []string{member.Addr().String()}}, nil)
	conn := testkit.Value(r.dial(t.Context(), member.Addr().String()))(t)
	defer conn.Close()
	raw := testkit.Value(conn.SyscallConn())(t)
	testkit.Must(t, raw.Control(func(fd uintptr) {
		if ms, err := unix.GetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT); err != nil || time.Duration(ms)*time.Millisecond != memberTimeout {
			t.Errorf("after %d ms, %v", ms, err)
		}
	}))
}

func TestDialTimesOut(t *testing.T) {
	l := testkit.Value(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))(t)
	defer l.Close()
	// A listener with a full queue does not respond, like a black hole.
	raw := testkit.Value(l.SyscallConn())(t)
	testkit.Must(t, shrinkBacklog(raw))
	for range 8 {
		d := net.Dialer{Timeout: 100 * time.Millisecond}
		if conn, err := d.Dial("tcp", l.Addr().String()); err == nil {
			defer conn.Close()
		}
	}
	alive := echo(t, "alive")
	r, _, _, _ := run(t, Options{Endpoints: []string{l.Addr().String(), alive.Addr().String()}, DialTimeout: 100 * time.Millisecond, RetryDelay: time.Hour}, nil)
	for range 3 { // On a busy machine, the live member may also time out.
		testkit.Eventually(t, "a client is sent to the member that responds", func() bool { got, err := exchange(r.listener.Addr(), ""); return err == nil && got == "alive:" })
	}
}

func TestInvalidOptionsAreRejected(t *testing.T) {
	for want, o := range map[string]Options{
		"no endpoints found":                                {Listen: "127.0.0.1:0"},
		`endpoint "127.0.0.1" is not host:po`:               {Listen: "127.0.0.1:0", Endpoints: []string{"127.0.0.1"}},
		`"127.0.0.1:http" is not host:port`:                 {Listen: "127.0.0.1:0", Endpoints: []string{"127.0.0.1:http"}},
		"must have the form host:port, http://host:port or": {Listen: "127.0.0.1:0", Endpoints: []string{"unix:///run/x"}},
		"must have both a host and a port":                  {Listen: "127.0.0.1:0", Endpoints: []string{":2379"}},
		"listen address":                                    {Listen: "23790", Endpoints: []string{"127.0.0.1:2379"}},
		"must not be negative":                              {Listen: "127.0.0.1:0", Endpoints: []string{"127.0.0.1:2379"}, RetryDelay: -1},
		"--max-connections must be at least 1":              {Listen: "127.0.0.1:0", Endpoints: []string{"127.0.0.1:2379"}, MaxConnections: -1},
		"read --trusted-ca-file":                            {Listen: "127.0.0.1:0", Endpoints: []string{"127.0.0.1:2379"}, TrustedCAFile: "/nowhere/ca.crt"},
	} {
		r, err := New(t.Context(), o, Dependencies{Log: slog.New(slog.DiscardHandler)})
		contains(t, err, want)
		if err == nil {
			r.listener.Close()
		}
	}
}

// CVE-2020-15114: if an endpoint is the gateway itself, each connection opens another one, without
// end.
func TestAdvisoryGatewayIsItsOwnEndpoint(t *testing.T) {
	_, port, err := net.SplitHostPort(testkit.FreeAddress(t))
	testkit.Must(t, err)
	other := echo(t, "m").Addr().String()
	for _, c := range []struct{ listen, endpoint string }{
		{"127.0.0.1:" + port, "127.0.0.1:" + port},
		{"127.0.0.1:" + port, "http://localhost:" + port},
		{"127.0.0.1:" + port, "0.0.0.0:" + port},
		{"127.0.0.1:" + port, "[::ffff:127.0.0.1]:" + port},
		{"0.0.0.0:" + port, "127.0.0.1:" + port},
		{"0.0.0.0:" + port, "127.9.9.9:" + port},
		{":" + port, "localhost:" + port},
	} {
		r, err := New(t.Context(), Options{Listen: c.listen, Endpoints: []string{other, c.endpoint}}, Dependencies{Log: slog.New(slog.DiscardHandler)})
		contains(t, err, "every connection would loop")
		if err == nil {
			r.listener.Close()
		}
	}
	// The same port on another host is allowed.
	r := testkit.Value(New(t.Context(), Options{Listen: "127.0.0.1:" + port, Endpoints: []string{"127.0.0.2:" + port}}, Dependencies{Log: slog.New(slog.DiscardHandler)}))(t)
	testkit.Must(t, r.listener.Close())
}

// A name may resolve to a different address after startup, so every connection is checked.
func TestAdvisoryEndpointLaterResolvesToTheGateway(t *testing.T) {
	member := echo(t, "m")
	r := testkit.Value(New(t.Context(), Options{Listen: "127.0.0.1:0", Endpoints: []string{member.Addr().String()}}, Dependencies{Log: slog.New(slog.DiscardHandler)}))(t)
	defer r.listener.Close()
	r.own = member.Addr().(*net.TCPAddr).AddrPort() // as if the name now resolved to the gateway
	if _, err := r.dial(t.Context(), member.Addr().String()); !errors.Is(err, errOwnAddress) {
		t.Errorf("it connects to itself: %v", err)
	}
}

func TestTheLogNamesTheEndpoints(t *testing.T) {
	var out bytes.Buffer
	member := echo(t, "m")
	r, err := New(t.Context(), Options{Listen: "127.0.0.1:0", Endpoints: []string{member.Addr().String()}},
		Dependencies{Log: slog.New(slog.NewTextHandler(&out, nil))})
	testkit.Must(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	testkit.Must(t, r.Run(ctx))
	if !strings.Contains(out.String(), "ready to proxy client requests") || !strings.Contains(out.String(), member.Addr().String()) {
		t.Errorf("the log is\n%s", out.String())
	}
}
