package rpc

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// webClient runs a server whose connections count as TLS if secure is true, and returns a client
// that speaks only HTTP/2.
func webClient(t *testing.T, secure bool, handler http.HandlerFunc) (c *http.Client, url string) {
	t.Helper()
	s := NewServer(Options{Handlers: echo(), TLS: func(net.Conn) (tls.ConnectionState, bool) { return tls.ConnectionState{}, secure }})
	s.Web(handler)
	address := run(t, s, newListener(t))
	transport := &http.Transport{Protocols: new(http.Protocols), ExpectContinueTimeout: time.Hour}
	transport.Protocols.SetUnencryptedHTTP2(true)
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: time.Minute}, "http://" + address
}

func post(t *testing.T, c *http.Client, url, kind string, body io.Reader) (*http.Response, error) {
	t.Helper()
	r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, url, body))(t)
	r.Header.Set("Content-Type", kind)
	if kind == "application/json" {
		r.Header.Set("Expect", "100-continue")
	}
	return c.Do(r)
}

func TestNonGRPCRequestsGoToTheWebHandler(t *testing.T) {
	large := bytes.Repeat([]byte("0123456789abcdef"), 400_000) // more than any flow-control window
	c, url := webClient(t, true, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/panic" {
			panic(http.ErrAbortHandler)
		}
		if r.TLS == nil || r.RemoteAddr == "" || r.URL.RawQuery != "a=b" {
			t.Errorf("the request is %+v", r)
		}
		w.Header().Set("Transfer-Encoding", "chunked") // as grpc-gateway does
		if _, err := io.Copy(w, r.Body); err != nil {
			t.Error(err)
		}
	})
	for _, body := range [][]byte{nil, []byte("short"), large} {
		response := testkit.Value(post(t, c, url+"/echo?a=b", "application/json", bytes.NewReader(body)))(t)
		got, err := io.ReadAll(response.Body)
		response.Body.Close()
		if err != nil || !bytes.Equal(got, body) || response.StatusCode != http.StatusOK || response.Header.Get("Date") == "" {
			t.Errorf("%d bytes come back as %d with %s, %v", len(body), len(got), response.Status, err)
		}
	}
	if response, err := post(t, c, url+"/panic", "", nil); err == nil {
		response.Body.Close()
		t.Errorf("a handler that panics responded with %s", response.Status)
	}
	response := testkit.Value(post(t, c, url, "application/grpc-web", nil))(t)
	response.Body.Close()
	if response.StatusCode != http.StatusUnsupportedMediaType {
		t.Errorf("another kind of gRPC gets %s", response.Status)
	}
}

func TestPlaintextHTTP2ServesOnlyGRPC(t *testing.T) {
	c, url := webClient(t, false, func(http.ResponseWriter, *http.Request) { t.Error("the handler was called") })
	response := testkit.Value(post(t, c, url, "", nil))(t)
	response.Body.Close()
	if response.StatusCode != http.StatusUnsupportedMediaType {
		t.Error(response.Status)
	}
}

// The handler exchanges data with the client while the request is open, until the client resets it.
func TestWebHandlerStreamsInBothDirections(t *testing.T) {
	ended := make(chan error, 1)
	c, url := webClient(t, true, func(w http.ResponseWriter, r *http.Request) {
		word := make([]byte, 4)
		for range 2 {
			if _, err := io.ReadFull(r.Body, word); err != nil {
				t.Error(err)
			}
			w.Write(word)
			w.(http.Flusher).Flush()
		}
		<-r.Context().Done()
		_, err := r.Body.Read(word)
		ended <- err
	})
	body, say := io.Pipe()
	response := testkit.Value(post(t, c, url, "application/json", io.MultiReader(bytes.NewReader([]byte("one ")), body)))(t)
	received := make([]byte, 4)
	for i, word := range []string{"one ", "two "} {
		if i > 0 {
			say.Write([]byte(word))
		}
		if _, err := io.ReadFull(response.Body, received); err != nil || string(received) != word {
			t.Errorf("%q got the response %q, %v", word, received, err)
		}
	}
	say.CloseWithError(io.ErrUnexpectedEOF) // the client resets the request
	response.Body.Close()
	if err := <-ended; err == nil || errors.Is(err, io.EOF) {
		t.Error("the body goes on after its client")
	}
}

// The deadlines protect the handler from a client that neither writes nor reads.
func TestAWebHandlerHasDeadlines(t *testing.T) {
	ended := make(chan error, 1)
	c, url := webClient(t, true, func(w http.ResponseWriter, r *http.Request) {
		control := http.NewResponseController(w)
		past := time.Unix(1, 0)
		_, err := r.Body.Read(make([]byte, 1))
		if err := errors.Join(err, control.SetReadDeadline(past)); err != nil {
			t.Error(err)
		}
		if _, err := r.Body.Read(make([]byte, 1)); err == nil {
			t.Error("the body has no deadline")
		}
		if err := errors.Join(control.Flush(), control.SetWriteDeadline(past)); err != nil {
			t.Error(err)
		}
		for err = nil; err == nil; {
			_, err = w.Write(make([]byte, webBuffer))
		}
		<-r.Context().Done()
		ended <- err
	})
	body, say := io.Pipe()
	response := testkit.Value(post(t, c, url, "", io.MultiReader(bytes.NewReader([]byte("x")), body)))(t)
	<-ended
	say.Close()
	response.Body.Close()
}
