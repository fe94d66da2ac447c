package httpapi

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/url"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// A client that has already connected gets a response even if it sends its request while the server
// is stopping.
func TestConnectedClientIsServedDuringShutdown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		listener := bufconn.Listen(1 << 16)
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "here") })
		go func() { ended <- Serve(ctx, handler, nil, listener) }()
		conn := testkit.Value(listener.Dial())(t)
		defer conn.Close()
		synctest.Wait()
		stop()
		synctest.Wait()
		select {
		case err := <-ended:
			t.Fatalf("it ended with a client that has not asked yet: %v", err)
		default:
		}
		testkit.Value(io.WriteString(conn, "GET / HTTP/1.1\r\nHost: x\r\n\r\n"))(t)
		answer, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			t.Fatalf("no answer: %v", err)
		}
		defer answer.Body.Close()
		if body, err := io.ReadAll(answer.Body); err != nil || string(body) != "here" {
			t.Errorf("%q, %v", body, err)
		}
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
}

func TestIdleConnectionsAreEvictedAndActiveOnesAreKept(t *testing.T) {
	idle := []string{
		"",
		"PRI * HTTP/2",
		"GET / HTTP/1.1\r\nHost: x\r\nHalf",
		"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
	}
	ports, err := listen.Open(t.Context(), listen.Role{
		URLs: []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}, Options: listen.Options{MaxConnections: 1 + len(idle)},
	}, nil)
	testkit.Must(t, err)
	address, finish := ports[0].Addr().String(), make(chan struct{})
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/stream" {
			w.(http.Flusher).Flush()
			select {
			case <-finish:
			case <-r.Context().Done():
			}
		}
		io.WriteString(w, "whole")
	})
	ctx, stop := context.WithCancel(t.Context())
	var serving sync.WaitGroup
	serving.Go(func() { Serve(ctx, handler, nil, ports[0]) })
	defer serving.Wait()
	defer stop()

	var streams []*http.Response
	stream := func() {
		transport := &http.Transport{}
		t.Cleanup(transport.CloseIdleConnections)
		answer := testkit.Value((&http.Client{Transport: transport}).Get("http://" + address + "/stream"))(t)
		streams = append(streams, answer)
	}
	stream() // the oldest connection
	var conns []net.Conn
	for _, text := range idle {
		conn := testkit.Value(net.Dial("tcp", address))(t)
		defer conn.Close()
		io.WriteString(conn, text)
		conns = append(conns, conn)
	}
	for range idle {
		stream()
	}
	for _, conn := range conns {
		io.Copy(io.Discard, conn) // until it is closed
	}
	close(finish)
	for i, answer := range streams {
		if body, err := io.ReadAll(answer.Body); string(body) != "whole" {
			t.Errorf("request %d got %q, %v", i, body, err)
		}
	}
}
