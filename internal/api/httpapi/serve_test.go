package httpapi

import (
	"bufio"
	"context"
	"io"
	"net/http"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/testkit"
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
