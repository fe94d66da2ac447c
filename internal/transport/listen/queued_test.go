package listen

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/internal/testkit"
)

// sendPOST opens a connection and sends a request whose path names the client.
func sendPOST(t *testing.T, to net.Addr, name, body string) streamConn {
	t.Helper()
	conn := testkit.Value(net.Dial(to.Network(), to.String()))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Value(fmt.Fprintf(conn, "POST /%s HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s", name, len(body), body))(t)
	return conn.(streamConn)
}

func TestOnlyAClientThatHasLeftTheKernelsQueueLosesItsRequest(t *testing.T) {
	for _, at := range []string{"http://127.0.0.1:0", "unix:@" + testkit.FreeAddress(t)} {
		start := make(chan struct{})
		port := openRole(t, Role{URLs: []url.URL{parseURL(t, at)}, Options: Options{Start: start}})[0]
		type outcome struct {
			name   string
			isRead bool
		}
		outcomes := make(chan outcome, 10)
		server := &http.Server{Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			_, err := io.ReadAll(r.Body)
			outcomes <- outcome{r.URL.Path[1:], err == nil}
		})}
		ctx, stop := context.WithCancel(t.Context())
		var serving sync.WaitGroup
		serving.Go(func() { ServeHTTP(ctx, server, port) })
		expect := func(want map[string]bool) {
			for range want {
				if got := testkit.Receive(t, "a request", outcomes); got.isRead != want[got.name] {
					t.Errorf("%s: %+v", at, got)
				}
			}
		}

		sendPOST(t, port.Addr(), "closed", "{}").Close()
		sendPOST(t, port.Addr(), "empty", "").Close()
		sendPOST(t, port.Addr(), "large", strings.Repeat("x", 160<<10)).Close() // more than TCP's receive buffer
		halfClosed := sendPOST(t, port.Addr(), "half-closed", "{}")
		testkit.Must(t, halfClosed.CloseWrite())
		sendPOST(t, port.Addr(), "waiting", "{}")
		close(start)
		expect(map[string]bool{"closed": false, "empty": false, "large": false, "half-closed": false, "waiting": true})
		testkit.Value(http.ReadResponse(bufio.NewReader(halfClosed), nil))(t).Body.Close()

		accepting := port.Listener.(*limitListener)
		testkit.Eventually(t, "the queue is empty", accepting.emptied.Load)
		testkit.Must(t, sendPOST(t, port.Addr(), "later", "{}").CloseWrite())
		expect(map[string]bool{"later": true})
		stop()
		serving.Wait()
	}
}

func TestAPortThatClosesBeforeItsStartLeavesItsConnectionsToTheNextProcess(t *testing.T) {
	held := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t).(*net.TCPListener)
	defer held.Close()
	sendPOST(t, held.Addr(), "waiting", "{}")
	first := openRole(t, Role{Options: Options{Start: make(chan struct{})}}, testkit.Value(held.File())(t))[0]
	failed := make(chan error, 1)
	go func() {
		_, err := first.Accept()
		failed <- err
	}()
	testkit.Must(t, first.Close())
	if err := testkit.Receive(t, "the end of Accept", failed); !errors.Is(err, net.ErrClosed) {
		t.Fatalf("got %v", err)
	}
	conn := testkit.Value(openRole(t, Role{}, testkit.Value(held.File())(t))[0].Accept())(t)
	defer conn.Close()
	if !Queued(conn) {
		t.Error("the connection does not count as queued")
	}
}

func TestATLSClientThatHasLeftTheKernelsQueueIsNotRejected(t *testing.T) {
	var rejected atomic.Int32
	start := make(chan struct{})
	port := openRole(t, Role{URLs: []url.URL{parseURL(t, "https://127.0.0.1:0")}, Options: Options{
		Start: start, Credentials: credentialsOf(t, testkit.NewCA(t), Files{}, Policy{}), Rejected: func() { rejected.Add(1) },
	}})[0]
	dial := func() net.Conn { return testkit.Value(net.Dial("tcp", port.Addr().String()))(t) }
	dial().Close()
	waiting := tls.Client(dial(), &tls.Config{InsecureSkipVerify: true})
	defer waiting.Close()
	close(start)
	testkit.Must(t, waiting.HandshakeContext(t.Context()))
	conn := testkit.Value(port.Accept())(t)
	defer conn.Close()
	testkit.Must(t, port.Close()) // It waits for the other handshake.
	if Queued(conn) || rejected.Load() > 0 {
		t.Errorf("queued: %t; rejected: %d", Queued(conn), rejected.Load())
	}
}
