package httpproxy

import (
	"crypto/x509"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// startProxy starts an HTTP proxy that requires the credentials ann:pw. It sends its response and
// the server's first bytes in one write.
func startProxy(t *testing.T, start func(*httptest.Server)) (via *url.URL, roots *x509.CertPool) {
	t.Helper()
	proxy := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodConnect || r.RequestURI != "member.invalid:1" || r.Header.Get("Proxy-Authorization") != "Basic YW5uOnB3" {
			w.WriteHeader(http.StatusProxyAuthRequired)
			return
		}
		conn, _, _ := http.NewResponseController(w).Hijack()
		defer conn.Close()
		io.WriteString(conn, "HTTP/1.1 200 Connection established\r\n\r\nsettings")
	}))
	proxy.Config.ErrorLog = log.New(io.Discard, "", 0)
	start(proxy)
	t.Cleanup(proxy.Close)
	roots = x509.NewCertPool()
	if certificate := proxy.Certificate(); certificate != nil {
		roots.AddCert(certificate)
	}
	return testkit.Value(url.Parse(proxy.URL))(t), roots
}

func TestTunnelAuthenticatesAndKeepsTheServersFirstBytes(t *testing.T) {
	for scheme, start := range map[string]func(*httptest.Server){"http": (*httptest.Server).Start, "https": (*httptest.Server).StartTLS} {
		t.Run(scheme, func(t *testing.T) {
			via, roots := startProxy(t, start)
			if _, err := tunnel(t.Context(), via, roots, "member.invalid:1"); err == nil || !strings.Contains(err.Error(), "407") {
				t.Errorf("without a password: %v", err)
			}
			via.User = url.UserPassword("ann", "pw")
			conn := testkit.Value(tunnel(t.Context(), via, roots, "member.invalid:1"))(t)
			defer conn.Close()
			if got, err := io.ReadAll(conn); string(got) != "settings" {
				t.Errorf("%q, %v", got, err)
			}
		})
	}
}

func TestTunnelRejectsAProxyThatDoesNotMatchItsURL(t *testing.T) {
	for name, c := range map[string]struct {
		start        func(*httptest.Server)
		scheme, want string
	}{
		"no TLS":                {(*httptest.Server).Start, "https", "TLS handshake"},
		"untrusted certificate": {(*httptest.Server).StartTLS, "https", "unknown authority"},
		"another protocol":      {(*httptest.Server).Start, "socks5", "unsupported scheme"},
	} {
		via, _ := startProxy(t, c.start)
		via.Scheme, via.User = c.scheme, url.UserPassword("ann", "pw")
		if _, err := tunnel(t.Context(), via, x509.NewCertPool(), "member.invalid:1"); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
}
