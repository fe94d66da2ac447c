package listen

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/testkit"
)

const preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

// startSplit returns a Split that runs until the test ends.
func startSplit(t testing.TB, limit time.Duration) *Split {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	return runSplit(t, newSplit(newLimitListener(l, nil, nil), limit, 10*time.Millisecond))
}

// dial connects to a listener, and closes the connection when the test ends.
func dial(t testing.TB, l net.Listener) net.Conn {
	t.Helper()
	return dialAt(t, l.Addr().Network(), l.Addr().String())
}

func dialAt(t testing.TB, network, address string) net.Conn {
	t.Helper()
	conn := testkit.Value(net.Dial(network, address))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
	return conn
}

// runSplit splits a port until the test ends.
func runSplit(t testing.TB, s *Split) *Split {
	done := make(chan error, 1)
	go func() { done <- s.Run(t.Context()) }()
	t.Cleanup(func() { testkit.Must(t, testkit.Receive(t, "the end of the split", done)) })
	return s
}

func TestSplitRoutesConnectionsByTheirFirstBytes(t *testing.T) {
	s := startSplit(t, time.Minute)
	for _, c := range []struct {
		l    net.Listener
		sent string
	}{
		{s.GRPC, preface + "frames"},
		{s.HTTP, "GET / HTTP/1.1\r\n\r\n"},
		{s.HTTP, "G"},
		{s.HTTP, "PRI\r\n"},
		{s.HTTP, "\x16\x03\x01 a TLS client on a plain port"},
		{s.HTTP, "GET /" + strings.Repeat("a", 100000)},
	} {
		client := dial(t, c.l)
		testkit.Value(io.WriteString(client, c.sent))(t)
		server := testkit.Value(c.l.Accept())(t)
		got := make([]byte, len(c.sent))
		if _, err := io.ReadFull(server, got); err != nil || string(got) != c.sent {
			t.Errorf("sent %.30q, got %.30q, %v", c.sent, got, err)
		}
		server.Close()
	}
}

func TestFragmentedPrefaceIsRecognized(t *testing.T) {
	s := startSplit(t, time.Minute)
	client := dial(t, s.GRPC)
	for _, c := range preface {
		testkit.Value(client.Write([]byte{byte(c)}))(t)
	}
	server := testkit.Value(s.GRPC.Accept())(t)
	server.Close()
}

func TestASilentConnectionIsClosed(t *testing.T) {
	s := startSplit(t, 50*time.Millisecond)
	client := dial(t, s.GRPC)
	if n, err := client.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("read %d, %v", n, err)
	}
}

func TestSniffTimeoutIsClearedAfterDetection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = time.Second
		l, done := bufconn.Listen(1<<10), make(chan error, 1)
		s := newSplit(l, limit, 10*time.Millisecond)
		go func() { done <- s.Run(context.Background()) }()
		client := testkit.Value(l.Dial())(t)
		defer client.Close()
		testkit.Value(io.WriteString(client, preface))(t)
		server := testkit.Value(s.GRPC.Accept())(t)
		testkit.Value(io.ReadFull(server, make([]byte, len(preface))))(t)
		time.AfterFunc(2*limit, func() { client.Write([]byte("x")) })
		if _, err := server.Read(make([]byte, 1)); err != nil {
			t.Errorf("the deadline stayed: %v", err)
		}
		s.GRPC.Close()
		<-done
	})
}

func TestSplitStopsPromptlyAndLeaksNothing(t *testing.T) {
	before := runtime.NumGoroutine()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	s := newSplit(newLimitListener(l, newPool(poolOptions{limit: 100}), nil), time.Hour, 10*time.Millisecond)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	var silent []net.Conn
	for i := range 20 {
		conn := dial(t, l)
		if i%2 == 0 {
			testkit.Value(io.WriteString(conn, "PRI"))(t)
		}
		silent = append(silent, conn)
	}
	decided := dial(t, l)
	testkit.Value(io.WriteString(decided, "GET / HTTP/1.1\r\n\r\n"))(t)
	server := testkit.Value(s.HTTP.Accept())(t)
	cancel()
	select {
	case err := <-done:
		if err != nil {
			t.Errorf("run: %v", err)
		}
	case <-time.After(time.Minute):
		t.Fatal("run waits for the silent connections")
	}
	for _, l := range []net.Listener{s.GRPC, s.HTTP} {
		if _, err := l.Accept(); err == nil {
			t.Error("accepted after the end")
		}
	}
	for _, conn := range silent {
		if _, err := conn.Read(make([]byte, 1)); err == nil {
			t.Error("a silent connection is still open")
		}
	}
	if _, err := server.Write([]byte("still here")); err != nil {
		t.Errorf("a connection in use was closed: %v", err)
	}
	server.Close()
	for deadline := time.Now().Add(time.Minute); runtime.NumGoroutine() > before; {
		if time.Now().After(deadline) {
			buf := make([]byte, 1<<16)
			t.Fatalf("%d goroutines, %d before\n%s", runtime.NumGoroutine(), before, buf[:runtime.Stack(buf, true)])
		}
		runtime.Gosched()
	}
}

// A client connects just before the port is closed.
func TestClosedPortStillHandsOverAcceptedConnections(t *testing.T) {
	for _, sent := range []string{preface + "settings", "GET / HTTP/1.1\r\n\r\n"} {
		l, err := net.Listen("tcp", testkit.FreeAddress(t)) // No other test takes this port once it is closed.
		testkit.Must(t, err)
		s := newSplit(newLimitListener(l, nil, nil), time.Hour, time.Hour)
		done, drained := make(chan error, 1), make(chan struct{})
		go func() { done <- s.Run(context.Background()) }()
		client := dial(t, l)
		for len(s.root.pending.all()) == 0 {
			runtime.Gosched()
		}
		go func() { s.Drain(); close(drained) }()
		for l.(*net.TCPListener).SetDeadline(time.Time{}) == nil { // until the port is closed
			runtime.Gosched()
		}
		testkit.Value(io.WriteString(client, sent))(t)
		side := s.GRPC
		if sent[0] == 'G' {
			side = s.HTTP
		}
		server := testkit.Value(side.Accept())(t)
		defer server.Close()
		got := make([]byte, len(sent))
		if _, err := io.ReadFull(server, got); err != nil || string(got) != sent {
			t.Errorf("%q, %v", got, err)
		}
		go side.Accept() // like a server that has started to serve the connection
		<-drained
		side.Close()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}
}

func TestClosingOneSideClosesThePort(t *testing.T) {
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	s := NewSplit(l)
	done := make(chan error, 1)
	go func() { done <- s.Run(context.Background()) }()
	s.GRPC.Close()
	if err := <-done; err != nil {
		t.Error(err)
	}
	if _, err := s.HTTP.Accept(); err == nil {
		t.Error("the other side still accepts")
	}
}

func TestHTTPServerWorksBehindASplit(t *testing.T) {
	s := startSplit(t, time.Minute)
	web := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.URL.Path)
	})}
	served := make(chan error, 1)
	go func() { served <- web.Serve(s.HTTP) }()
	response := testkit.Value(http.Get((&url.URL{Scheme: "http", Host: s.HTTP.Addr().String(), Path: "/health"}).String()))(t)
	defer response.Body.Close()
	if body, err := io.ReadAll(response.Body); string(body) != "/health" {
		t.Errorf("%q, %v", body, err)
	}
	if err := web.Shutdown(t.Context()); err != nil {
		t.Error(err)
	}
	if err := <-served; !errors.Is(err, http.ErrServerClosed) {
		t.Error(err)
	}
}

// BenchmarkEcho measures a small round trip with and without a Split, after the protocol has been
// detected.
func BenchmarkEcho(b *testing.B) {
	for _, through := range []string{"bare", "split"} {
		b.Run(through, func(b *testing.B) {
			var l net.Listener
			if through == "split" {
				l = startSplit(b, time.Minute).GRPC
			} else {
				var err error
				if l, err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
					b.Fatal(err)
				}
				defer l.Close()
			}
			client, err := net.Dial("tcp", l.Addr().String())
			testkit.Must(b, err)
			defer client.Close()
			testkit.Value(io.WriteString(client, preface))(b)
			server, err := l.Accept()
			testkit.Must(b, err)
			defer server.Close()
			in := bufio.NewReader(server)
			testkit.Value(io.ReadFull(in, make([]byte, len(preface))))(b)
			go func() {
				buf := make([]byte, 256)
				for {
					if _, err := io.ReadFull(in, buf); err != nil {
						return
					}
					if _, err := server.Write(buf); err != nil {
						return
					}
				}
			}()
			buf := make([]byte, 256)
			b.ReportAllocs()
			for b.Loop() {
				testkit.Value(client.Write(buf))(b)
				testkit.Value(io.ReadFull(client, buf))(b)
			}
		})
	}
}
