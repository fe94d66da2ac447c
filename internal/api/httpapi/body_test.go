package httpapi

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorilla/websocket"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
)

// gatewayWithSmallBudget returns a gateway whose request bodies share a budget of 4 KiB, and its address.
func gatewayWithSmallBudget(t *testing.T) (*httptest.Server, string) {
	t.Helper()
	requests := admission.NewRequestBudget(admission.RequestLimits{Buffered: 4 << 10})
	g := (&member{}).gateway(Options{MaxRequestBytes: 1 << 20, Memory: admission.Memory{Requests: requests}, StallTimeout: time.Minute})
	h := g.Client(&services{})
	server := httptest.NewServer(h)
	t.Cleanup(server.Close)
	return server, server.Listener.Addr().String()
}

// The test starts two bodies, one of which must be aborted. Which one depends on the order in which
// the server sees them.
func TestStalledBodyIsAbortedToFreeMemory(t *testing.T) {
	server, address := gatewayWithSmallBudget(t)
	answers := make(chan string, 2)
	for range 2 {
		conn := testkit.Value(net.Dial("tcp", address))(t)
		t.Cleanup(func() { conn.Close() })
		conn.SetDeadline(time.Now().Add(time.Minute))
		fmt.Fprintf(conn, "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 4000\r\n\r\n{\"key\":\"%s", strings.Repeat("A", 1500))
		go func() {
			r, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil {
				answers <- err.Error()
				return
			}
			text, err := io.ReadAll(r.Body)
			answers <- fmt.Sprintf("%d %s, %v", r.StatusCode, text, err)
		}()
	}
	if told := <-answers; !strings.HasPrefix(told, "429 ") || !strings.Contains(told, "it was not executed: retry it") {
		t.Errorf("who stands still is told %s", told)
	}
	for range 3 {
		r, err := http.Post(server.URL+"/v3/kv/put", "application/json", strings.NewReader(`{"key":"YQ=="}`))
		if err != nil || r.StatusCode != http.StatusOK {
			t.Fatalf("who sends gets %v, %v", r, err)
		}
		r.Body.Close()
	}
}

func TestStalledFrameIsAbortedToFreeMemory(t *testing.T) {
	_, address := gatewayWithSmallBudget(t)
	ends := make(chan error, 2)
	for range 2 {
		conn, _, err := websocket.DefaultDialer.Dial("ws://"+address+"/v3/watch", nil)
		testkit.Must(t, err)
		t.Cleanup(func() { conn.Close() })
		conn.SetReadDeadline(time.Now().Add(time.Minute))
		// Send the first 1,500 bytes of a masked text frame of 8,000 bytes.
		conn.NetConn().Write(append([]byte{0x81, 0xfe, 0x1f, 0x40, 0, 0, 0, 0}, make([]byte, 1500)...))
		go func() {
			var err error
			for err == nil { // The server may send the reason first.
				_, _, err = conn.ReadMessage()
			}
			ends <- err
		}()
	}
	if err := <-ends; strings.Contains(err.Error(), "timeout") {
		t.Errorf("both sockets go on: %v", err)
	}
}

func TestALargeBodyWaitsForMemoryAndASmallOneDoesNot(t *testing.T) {
	requests := admission.NewRequestBudget(admission.RequestLimits{Admitted: 1 << 20})
	other := requests.Begin(nil, func() {})
	other.Complete()
	other.Admit(1<<20, nil)
	synctest.Test(t, func(t *testing.T) {
		h := (&member{}).gateway(Options{Memory: admission.Memory{Requests: requests}}).Client(&services{})
		put := func(body *strings.Reader) {
			w := httptest.NewRecorder()
			if h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/v3/kv/put", body)); w.Code != http.StatusOK {
				t.Errorf("%d %s", w.Code, w.Body)
			}
		}
		value := func(n int) *strings.Reader { return strings.NewReader(`{"value":"` + strings.Repeat("A", n) + `"}`) }
		large := value(100_000)
		go put(large)
		put(value(3000))
		if synctest.Wait(); requests.Waiting() != 1 || large.Len() < 100_000 {
			t.Errorf("%d requests wait, and %d bytes of the large one are unread", requests.Waiting(), large.Len())
		}
		other.Done()
		if synctest.Wait(); large.Len() != 0 || requests.Used() != 0 {
			t.Errorf("%d bytes are unread, and %d count", large.Len(), requests.Used())
		}
	})
}
