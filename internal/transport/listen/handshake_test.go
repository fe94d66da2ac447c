package listen

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// silent opens n connections to a port and sends nothing on them.
func silent(t *testing.T, port *Port, n int) []net.Conn {
	t.Helper()
	conns := make([]net.Conn, n)
	for i := range conns {
		conns[i] = dial(t, port)
	}
	return conns
}

// portEvictingAfter opens a port that evicts a silent client in favor of others after the given
// time.
func portEvictingAfter(t *testing.T, role Role, patience time.Duration) *Port {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	port := &Port{Listener: newTLSListener(newLimitListener(l, nil, nil), role, false, patience), URL: role.URLs[0]}
	t.Cleanup(func() { port.Close() })
	return port
}

func TestSilentConnectionsDoNotLockClientsOut(t *testing.T) {
	ca := testkit.NewCA(t)
	port := portEvictingAfter(t, secureRole(t, ca, Options{MaxHandshakes: 8, HandshakeTimeout: time.Hour}), 10*time.Millisecond)
	serveEcho(t, port)
	idle := silent(t, port, 64)
	if !echoes(t, port, ca.ClientConfig()) {
		t.Error("an active client was locked out")
	}
	closed := 0
	for _, conn := range idle[:48] { // The oldest connections were evicted.
		if _, err := conn.Read(make([]byte, 1)); err != nil && !isTimeout(err) {
			closed++
		}
	}
	if closed < 48 {
		t.Errorf("%d of the first 48 idle connections were closed", closed)
	}
}

// The port is opened as the daemon opens it, with the default time until an eviction.
func TestSilentConnectionIsEvictedBeforeItTimesOut(t *testing.T) {
	if defaultEvictAfter > defaultHandshakeTimeout/2 {
		t.Errorf("an eviction after %v saves little of the timeout of %v", defaultEvictAfter, defaultHandshakeTimeout)
	}
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{MaxHandshakes: 1, HandshakeTimeout: time.Hour}))[0]
	serveEcho(t, port)
	silent(t, port, 1)
	if !echoes(t, port, ca.ClientConfig()) {
		t.Error("an active client was locked out")
	}
}

func isTimeout(err error) bool {
	failed, ok := err.(net.Error) //nolint:errorlint // the connection returns the error unwrapped
	return ok && failed.Timeout()
}

func TestCompletedHandshakeIsNotEvicted(t *testing.T) {
	ca := testkit.NewCA(t)
	port := portEvictingAfter(t, secureRole(t, ca, Options{MaxHandshakes: 1}), time.Nanosecond)
	trust := ca.ClientConfig()
	trust.MaxVersion = tls.VersionTLS12     // With TLS 1.2, the client knows when the server has finished.
	first, err := handshake(t, port, trust) // The connection is not accepted yet.
	testkit.Must(t, err)
	second := dial(t, port)
	second.SetReadDeadline(time.Now().Add(50 * time.Millisecond))
	if _, err := second.Read(make([]byte, 1)); !isTimeout(err) {
		t.Errorf("the one that came later: %v", err)
	}
	served := testkit.Value(port.Accept())(t)
	defer served.Close()
	testkit.Value(served.Write([]byte("x")))(t)
	if _, err := io.ReadFull(first, make([]byte, 1)); err != nil {
		t.Errorf("the first one: %v", err)
	}
}

func TestRejectedHandshakesAreCountedAndLogged(t *testing.T) {
	ca := testkit.NewCA(t)
	var logged testkit.Log
	var rejected atomic.Int64
	port := openRole(t, secureRole(t, ca, Options{
		Log:      slog.New(slog.NewTextHandler(&logged, nil)),
		Rejected: func() { rejected.Add(1) },
	}))[0]
	serveEcho(t, port)
	const tries = 100
	for range tries {
		conn := dial(t, port)
		testkit.Value(io.WriteString(conn, "this is no TLS"))(t)
		if _, err := io.Copy(io.Discard, conn); isTimeout(err) {
			t.Fatal("it stays open")
		}
	}
	port.Close()
	if n := rejected.Load(); n != tries {
		t.Errorf("%d refusals were counted", n)
	}
	if n := strings.Count(logged.String(), "rejected connection"); n != tries {
		t.Errorf("%d lines", n)
	}
}

// Health checks either close their connections or, as HAProxy does, reset them.
func TestHealthChecksCauseNoWarning(t *testing.T) {
	ca := testkit.NewCA(t)
	var logged testkit.Log
	rejected := make(chan struct{})
	port := openRole(t, secureRole(t, ca, Options{
		Log:      slog.New(slog.NewTextHandler(&logged, nil)),
		Rejected: func() { rejected <- struct{}{} },
	}))[0]
	// A connection that is closed while it waits in the kernel gets no handshake, and so is not rejected.
	testkit.Eventually(t, "the port accepts", port.Listener.(*tlsListener).Listener.(*limitListener).emptied.Load)
	for _, linger := range []int{-1, 0} { // 0 causes a reset.
		conn := dial(t, port).(*net.TCPConn)
		testkit.Must(t, errors.Join(conn.SetLinger(linger), conn.Close()))
		testkit.Receive(t, "the rejection", rejected)
	}
	port.Close()
	if logged.String() != "" {
		t.Errorf("the log is\n%s", &logged)
	}
}

// mixedRole returns a role that serves TLS and plaintext on one address.
func mixedRole(t testing.TB, ca *testkit.CA, o Options) Role {
	t.Helper()
	role := secureRole(t, ca, o)
	address := testkit.FreeAddress(t)
	role.URLs = []url.URL{parseURL(t, "http://"+address), parseURL(t, "https://"+address)}
	return role
}

func TestOneAddressServesTLSAndPlainText(t *testing.T) {
	ca := testkit.NewCA(t)
	ports := openRole(t, mixedRole(t, ca, Options{}))
	if len(ports) != 1 || !ports[0].Mixed || !ports[0].Secure() || !ports[0].Plain() {
		t.Fatalf("%d ports, mixed %t", len(ports), ports[0].Mixed)
	}
	split := runSplit(t, NewSplit(ports[0]))
	for _, speaks := range []string{preface, "GET / HTTP/1.1\r\n\r\n"} {
		for _, secure := range []bool{false, true} {
			client := dial(t, ports[0])
			if secure {
				client = tls.Client(client, ca.ClientConfig())
			}
			testkit.Value(io.WriteString(client, speaks))(t)
			side := split.HTTP
			if speaks == preface {
				side = split.GRPC
			}
			served := testkit.Value(side.Accept())(t)
			defer served.Close()
			if _, is := ConnectionState(served); is != secure {
				t.Errorf("%q: over TLS: %t, want %t", speaks, is, secure)
			}
			received := make([]byte, len(speaks))
			if _, err := io.ReadFull(served, received); err != nil || string(received) != speaks {
				t.Errorf("got %q, %v; want %q", received, err, speaks)
			}
		}
	}
}

func TestMixedPortTimesOutSilentClients(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, mixedRole(t, ca, Options{HandshakeTimeout: 50 * time.Millisecond}))[0]
	conn := dial(t, port)
	if _, err := conn.Read(make([]byte, 1)); err == nil || isTimeout(err) {
		t.Errorf("%v", err)
	}
}

func TestClosingAMixedPortDisconnectsSilentClients(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, mixedRole(t, ca, Options{HandshakeTimeout: time.Hour}))[0]
	silent(t, port, 3)
	closed := make(chan error, 1)
	go func() { closed <- port.Close() }()
	select {
	case err := <-closed:
		if err != nil {
			t.Error(err)
		}
	case <-time.After(time.Minute):
		t.Fatal("close waits")
	}
}

func TestHandshakeInProgressCompletesWhenThePortCloses(t *testing.T) {
	ca := testkit.NewCA(t)
	port := portEvictingAfter(t, secureRole(t, ca, Options{}), time.Hour)
	s := port.Listener.(*tlsListener)
	s.grace = time.Hour
	serveEcho(t, port)
	raw := dial(t, port)
	testkit.Eventually(t, "the connection is accepted", func() bool { return len(s.inProgress.all()) == 1 })
	go port.Close()
	<-s.Listener.(*limitListener).closed
	config := ca.ClientConfig()
	config.ServerName = "127.0.0.1"
	client := tls.Client(raw, config)
	testkit.Value(client.Write([]byte("x")))(t)
	testkit.Value(client.Read(make([]byte, 1)))(t)
}

func TestAConnectionAcceptedWhileThePortClosesBlocksNothing(t *testing.T) {
	closed, cancel := context.WithCancel(t.Context())
	cancel()
	client, server := net.Pipe()
	defer client.Close()
	if _, err := newConn(server, nil, nil).peekPlain(closed); !errors.Is(err, io.ErrClosedPipe) {
		t.Errorf("a silent client was not disconnected: %v", err)
	}
}

func TestInheritedSocketServesTLSAndPlaintext(t *testing.T) {
	ca := testkit.NewCA(t)
	file, addr := socketFile(t, "tcp", "127.0.0.1:0")
	role := clientRole(t, "http://"+addr.String(), "https://"+addr.String())
	role.Options.Credentials = credentialsOf(t, ca, Files{}, Policy{})
	port := openRole(t, role, file)[0]
	if !port.Mixed || !port.Secure() {
		t.Errorf("mixed %t, secure %t", port.Mixed, port.Secure())
	}
}
