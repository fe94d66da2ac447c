package survey

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"

	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// inNewProcess runs the calling test again in a child process, because net/http reads the proxy variables
// only once. It reports whether this process is that child.
func inNewProcess(t *testing.T) bool {
	t.Helper()
	const variable = "KVD_TEST_SURVEY_CHILD"
	if os.Getenv(variable) != "" {
		return true
	}
	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = []string{variable + "=1"}
	if out, err := child.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
	return false
}

// proxied returns a loopback URL in a form that the proxy variables apply to.
func proxied(loopback string) string { return strings.Replace(loopback, "127.0.0.1", "0.0.0.0", 1) }

func expectPresence(t *testing.T, what, peerURL string, want Presence) {
	t.Helper()
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	if m := Probe(t.Context(), client, []member.Member{{PeerURLs: []string{peerURL}}})[0]; m.Presence != want {
		t.Errorf("%s: the presence is %d (%v), want %d", what, m.Presence, m.Err, want)
	}
}

func TestMemberBehindAProxyIsNotDown(t *testing.T) {
	if !inNewProcess(t) {
		return
	}
	running := testkit.Value(url.Parse(serve(t, 1, &[]member.Member{{ID: 1}})[0]))(t)
	hidden := proxied(testkit.FreeAddress(t))
	closed := proxied(testkit.FreeAddress(t))
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Host != hidden:
			w.WriteHeader(http.StatusBadGateway)
		case r.Method == http.MethodConnect: // The tunnel opens, but no TLS handshake succeeds.
			w.Write([]byte("not TLS"))
		default:
			httputil.NewSingleHostReverseProxy(running).ServeHTTP(w, r)
		}
	}))
	defer proxy.Close()
	t.Setenv("HTTP_PROXY", proxy.URL)
	t.Setenv("HTTPS_PROXY", proxy.URL)
	expectPresence(t, "a response through the proxy", "http://"+hidden, Up)
	expectPresence(t, "an open tunnel", "https://"+hidden, Unknown)
	expectPresence(t, "a closed port", "http://"+closed, Down)
	expectPresence(t, "a closed TLS port", "https://"+closed, Down)
	proxy.Close()
	expectPresence(t, "an open port, with the proxy down", proxied(running.String()), Unknown)
}

func TestMemberAtLocalhostIsFoundWithoutAResolver(t *testing.T) {
	if !inNewProcess(t) {
		return
	}
	fail := func(context.Context, string, string) (net.Conn, error) {
		return nil, errors.New("there is no resolver")
	}
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: fail}
	running := serve(t, 1, &[]member.Member{{ID: 1}})[0]
	// With the final dot, the name does not match the entry in /etc/hosts.
	expectPresence(t, "localhost", strings.Replace(running, "127.0.0.1", "localhost.", 1), Up)
}
