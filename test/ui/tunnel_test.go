package ui

import (
	"crypto/tls"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"

	"kvd/internal/testkit"
)

// tunnel forwards a browser's requests to a member's web UI. It can be closed, and can delay responses.
type tunnel struct {
	t       *testing.T
	page    string // URL
	closed  atomic.Bool
	delayed atomic.Pointer[delay]
}

type delay struct {
	path    string
	release chan struct{}
}

// newTunnel starts a tunnel. For an https URL, it presents the client certificate in the browser's place, because
// Chromium takes certificates only from the host's certificate store.
func newTunnel(t *testing.T, page string, config *tls.Config) *tunnel {
	tn := &tunnel{t: t}
	proxy := httputil.NewSingleHostReverseProxy(testkit.Value(url.Parse(page))(t))
	transport := &http.Transport{TLSClientConfig: config}
	proxy.Transport = transport
	proxy.ErrorHandler = func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) }
	proxy.ModifyResponse = func(r *http.Response) error {
		if d := tn.delayed.Load(); d != nil && d.path == r.Request.URL.Path && tn.delayed.CompareAndSwap(d, nil) {
			select {
			case <-d.release:
			case <-t.Context().Done():
			}
		}
		return nil
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if tn.closed.Load() {
			panic(http.ErrAbortHandler)
		}
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(transport.CloseIdleConnections)
	t.Cleanup(server.Close)
	tn.page = server.URL
	return tn
}

// withhold calls send, and waits until the member has responded to a request. The browser gets the response
// when the result is called.
func (tn *tunnel) withhold(request string, send func()) (release func()) {
	tn.t.Helper()
	d := &delay{path: "/api/" + request, release: make(chan struct{})}
	tn.delayed.Store(d)
	send()
	testkit.Eventually(tn.t, "a response to "+request, func() bool { return tn.delayed.Load() == nil })
	return func() { close(d.release) }
}
