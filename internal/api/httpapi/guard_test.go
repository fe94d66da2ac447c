package httpapi

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestCORSHeadersAreSetOnlyForAllowedOrigins(t *testing.T) {
	const allowed = "Access-Control-Allow-Origin"
	all := (&member{}).gateway(Options{CORS: []string{"*"}}).client()
	if r := serveRequest(all, "GET", "/health", "Origin", "http://a.example:80"); r.Header.Get(allowed) != "*" {
		t.Errorf("with a wildcard, the origin is %q", r.Header.Get(allowed))
	}
	some := (&member{}).gateway(Options{CORS: []string{"http://a.example:80", "https://c.example:443"}}).client()
	for origin, want := range map[string]string{
		"http://a.example:80": "http://a.example:80", "http://b.example:80": "",
		"http://a.example": "http://a.example", "https://c.example": "https://c.example", "https://a.example": "", "http://c.example": "",
	} {
		if r := serveRequest(some, "GET", "/health", "Origin", origin); (r.StatusCode == 200) != (want != "") || r.Header.Get(allowed) != want {
			t.Errorf("%s gets %d and %q, want %q", origin, r.StatusCode, r.Header.Get(allowed), want)
		}
	}
}

// The test covers the requests that a browser sends without a CORS preflight.
func TestCrossOriginRequestsAreRejected(t *testing.T) {
	listed := Options{CORS: []string{"http://good.example:8080", "https://usual.example:443"}}
	for _, c := range []struct {
		options     Options
		origin      string
		secure      bool
		path        string
		want        int
		description string
	}{
		{listed, "http://evil.example", false, "/v3/kv/put", 403, "another origin"},
		{listed, "http://evil.example", false, "/v3beta/kv/put", 403, "another origin, by the old path"},
		{listed, "null", false, "/v3/kv/put", 403, "a page without an origin of its own"},
		{listed, "", false, "/v3/kv/put", 403, "an empty origin"},
		{listed, "http://good.example:8081", false, "/v3/kv/put", 403, "another port"},
		{listed, "http://good.example", false, "/v3/kv/put", 403, "the usual port where another is listed"},
		{listed, "http://usual.example:443", false, "/v3/kv/put", 403, "another scheme"},
		{listed, "http://good.example:8080", false, "/v3/kv/put", 200, "a listed origin"},
		{listed, "https://usual.example", false, "/v3/kv/put", 200, "a listed origin on its usual port"},
		{listed, "none", false, "/v3/kv/put", 200, "no page"},
		{listed, "http://127.0.0.1:2379", false, "/v3/kv/put", 200, "its own origin"},
		{listed, "https://127.0.0.1:2379", false, "/v3/kv/put", 200, "its own origin, TLS ends before"},
		{listed, "https://127.0.0.1:2379", true, "/v3/kv/put", 200, "its own origin by TLS"},
		{listed, "http://127.0.0.1:2379", true, "/v3/kv/put", 403, "a plain page where this is TLS"},
		{Options{CORS: []string{"*"}}, "http://evil.example", false, "/v3/kv/put", 200, "every origin is allowed"},
		{Options{}, "http://evil.example", false, "/v3/kv/put", 403, "no origin is allowed by default"},
		{Options{}, "none", false, "/v3/kv/put", 200, "no page, by default"},
		{listed, "http://evil.example", false, "/version", 403, "another path"},
	} {
		for _, kind := range []string{"text/plain", "application/x-www-form-urlencoded"} {
			to := &services{}
			h := (&member{}).gateway(c.options).Client(to)
			r := httptest.NewRequest(http.MethodPost, c.path, strings.NewReader(`{"key":"Zm9v"}`))
			if c.path == "/version" {
				r.Method = http.MethodGet
			}
			r.Host = "127.0.0.1:2379"
			r.Header.Set("Content-Type", kind)
			if c.origin != "none" {
				r.Header.Set("Origin", c.origin)
			}
			if c.secure {
				r.TLS = &tls.ConnectionState{}
			}
			w := httptest.NewRecorder()
			h.ServeHTTP(w, r)
			if w.Code != c.want {
				t.Errorf("%s, %s: %d %q, want %d", c.description, kind, w.Code, w.Body, c.want)
			}
			if w.Code == 403 && to.last.method != "" {
				t.Errorf("%s, %s: %s was called", c.description, kind, to.last.method)
			}
		}
	}
}

func TestAPageCannotPassAsTheServerByRebindingItsName(t *testing.T) {
	for _, c := range []struct {
		url       string
		whitelist []string
		want      int
	}{
		{"http://evil.example:2379", nil, 403},
		{"http://evil.example:2379", []string{"*"}, 403},
		{"http://kv.example:2379", []string{"kv.example"}, 200},
		{"https://kv.example:2379", nil, 200},
		{"http://localhost:2379", nil, 200},
		{"http://[::1]:2379", nil, 200},
	} {
		r := httptest.NewRequest(http.MethodPost, c.url+"/v3/kv/put", strings.NewReader(`{"key":"Zm9v"}`))
		r.Header.Set("Origin", c.url)
		w := httptest.NewRecorder()
		(&member{}).gateway(Options{HostWhitelist: c.whitelist}).Client(&services{}).ServeHTTP(w, r)
		if w.Code != c.want {
			t.Errorf("%s with the whitelist %q: %d, want %d", c.url, c.whitelist, w.Code, c.want)
		}
	}
}

// The client presents a certificate that has a common name.
func TestTokenIsAcceptedWithAClientCertificate(t *testing.T) {
	g := (&member{}).gateway(Options{ClientCertAuth: true})
	g.member.Authenticates = func() bool { return true }
	h := g.Client(&services{})
	named := &tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{{Subject: pkix.Name{CommonName: "patroni"}}}}}
	for _, c := range []struct {
		path   string
		header [2]string
		want   int
	}{
		{"/v3/kv/put", [2]string{}, 400}, // The request would be treated as anonymous.
		{"/v3/kv/put", [2]string{"Authorization", "a.token"}, 200},
		{"/v3/kv/put", [2]string{"Authorization", "Bearer a.token"}, 200},
		{"/v3/kv/put", [2]string{"Grpc-Metadata-Token", "a.token"}, 200},
		{"/v3/auth/authenticate", [2]string{}, 200},
		{"/v3beta/auth/authenticate", [2]string{}, 200},
		{"/v3/auth/user/list", [2]string{}, 400},
	} {
		r := httptest.NewRequest(http.MethodPost, c.path, strings.NewReader(`{}`))
		r.TLS = named
		if c.header[0] != "" {
			r.Header.Set(c.header[0], c.header[1])
		}
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		if w.Code != c.want {
			t.Errorf("%s with %q: %d %q, want %d", c.path, c.header, w.Code, w.Body, c.want)
		}
	}
	for header, want := range map[[2]string]bool{
		{"Sec-WebSocket-Protocol", "Bearer, a.token"}: true,
		{"Cookie", "token=a.token"}:                   true,
		{"Authorization", "a.token"}:                  false, // WebSocket requests ignore this header.
	} {
		r := httptest.NewRequest(http.MethodGet, "/v3/watch", nil)
		r.TLS = named
		r.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {"websocket"}}
		r.Header.Set(header[0], header[1])
		if got := !g.certificateIgnored(r); got != want {
			t.Errorf("a socket with %q is taken: %v", header, got)
		}
	}
}

func TestLocalhostIsListedByNameOrAddress(t *testing.T) {
	for _, listed := range []string{"localhost", "127.0.0.1"} {
		h := (&member{}).gateway(Options{HostWhitelist: []string{listed}}).client()
		for host, want := range map[string]int{"localhost:2379": 200, "127.0.0.1:2379": 200, "[::1]:2379": 200, "127.0.0.2": 421, "localhost.example": 421} {
			if r := serveRequest(h, "GET", "/health", "Host", host); r.StatusCode != want {
				t.Errorf("%s listed, %s: %d", listed, host, r.StatusCode)
			}
		}
	}
}
