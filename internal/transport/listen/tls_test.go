package listen

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// secureRole returns a role with one TLS port.
func secureRole(t testing.TB, ca *testkit.CA, o Options) Role {
	t.Helper()
	if o.Credentials == nil {
		o.Credentials = credentialsOf(t, ca, Files{}, Policy{})
	}
	return Role{
		Name: "client", Option: "listen-client-urls", Configured: true,
		URLs: []url.URL{parseURL(t, "https://127.0.0.1:0")}, Options: o,
	}
}

// handshake dials a port; the error may come from either end of the handshake.
func handshake(t *testing.T, port *Port, config *tls.Config) (client *tls.Conn, err error) {
	t.Helper()
	client, err = tls.DialWithDialer(&net.Dialer{Timeout: time.Minute}, "tcp", port.Addr().String(), config)
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { client.Close() })
	testkit.Must(t, client.SetDeadline(time.Now().Add(time.Minute)))
	return client, nil
}

// serveEcho accepts connections and echoes their data until the listener is closed.
func serveEcho(t *testing.T, l net.Listener) {
	t.Helper()
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			running.Go(func() {
				defer conn.Close()
				io.Copy(conn, conn)
			})
		}
	})
	t.Cleanup(func() { l.Close() })
}

func TestPortTerminatesTLS(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{}))[0]
	if !port.Secure() {
		t.Error("not secure")
	}
	accepted := make(chan net.Conn, 1)
	go func() {
		conn, _ := port.Accept()
		accepted <- conn
	}()
	client := testkit.Value(handshake(t, port, ca.ClientConfig()))(t)
	server := <-accepted
	defer server.Close()
	testkit.Value(client.Write([]byte("hello")))(t)
	buf := make([]byte, 5)
	if _, err := io.ReadFull(server, buf); err != nil || string(buf) != "hello" {
		t.Errorf("%q, %v", buf, err)
	}
	if state, ok := ConnectionState(server); !ok || !state.HandshakeComplete {
		t.Errorf("state %v, %v", state, ok)
	}
}

func TestTrustedCAFileRequiresClientCertificates(t *testing.T) {
	ca, other := testkit.NewCA(t), testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile}, Policy{AllowedCNs: []string{"alice"}})}))[0]
	serveEcho(t, port)
	if !echoes(t, port, ca.ClientConfig(ca.Issue("alice"))) {
		t.Error("alice was rejected")
	}
	if echoes(t, port, ca.ClientConfig()) {
		t.Error("accepted without a certificate")
	}
	if echoes(t, port, ca.ClientConfig(ca.Issue("bob"))) {
		t.Error("bob is not on the list")
	}
	if echoes(t, port, ca.ClientConfig(other.Issue("alice"))) {
		t.Error("accepted another CA's alice")
	}
}

// The clients send a request as soon as their side of the handshake completes. A client that takes
// longer than the port waits may not receive the reason.
func TestRejectedClientReceivesTheAlert(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile}, Policy{})}))[0]
	serveEcho(t, port)
	for range 50 {
		began := time.Now()
		client, err := handshake(t, port, ca.ClientConfig())
		testkit.Must(t, err)
		for n := 0; n < 10 && err == nil; n++ {
			_, err = client.Write(make([]byte, 4<<10))
		}
		if err != nil {
			err = fmt.Errorf("it cannot end its request: %w", err)
		} else if _, err = client.Read(make([]byte, 1)); err == nil {
			t.Fatal("it is let in")
		}
		if !strings.Contains(err.Error(), "certificate required") && time.Since(began) < lingerTimeout {
			t.Fatalf("got %v", err)
		}
	}
}

func TestAllowedHostnamesRestrictClients(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile}, Policy{AllowedHostnames: []string{"good.example"}})}))[0]
	serveEcho(t, port)
	for name, want := range map[string]bool{"good.example": true, "bad.example": false} {
		if echoes(t, port, ca.ClientConfig(ca.Issue(name, testkit.Hosts(name)))) != want {
			t.Errorf("%s is let in: %t", name, !want)
		}
	}
}

func TestPeerAddressMustMatchItsCertificate(t *testing.T) {
	ca := testkit.NewCA(t)
	remote := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}
	for hosts, good := range map[string]bool{"": true, "127.0.0.1": true, "10.0.0.1": false, "localhost 10.0.0.1": true, "absent.invalid": false} {
		if err := checkRemote(t.Context(), ca.Issue("peer", testkit.Hosts(strings.Fields(hosts)...)).X509, remote); (err == nil) != good {
			t.Errorf("for %q: %v", hosts, err)
		}
	}
}

func TestSlowHandshakeTimesOutAndDelaysNoOther(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{HandshakeTimeout: time.Hour}))[0]
	serveEcho(t, port)
	silent(t, port, 1)
	if _, err := handshake(t, port, ca.ClientConfig()); err != nil {
		t.Errorf("behind a slow one: %v", err)
	}
	port = openRole(t, secureRole(t, ca, Options{HandshakeTimeout: 50 * time.Millisecond}))[0]
	slow := dial(t, port)
	if _, err := slow.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the slow connection is still open")
	}
}

func TestHandshakesInFlightAreBounded(t *testing.T) {
	ca := testkit.NewCA(t)
	port := portEvictingAfter(t, secureRole(t, ca, Options{MaxHandshakes: 1, HandshakeTimeout: time.Hour}), time.Hour)
	serveEcho(t, port)
	slow := testkit.Value(net.Dial("tcp", port.Addr().String()))(t)
	shaken := make(chan error, 1)
	go func() {
		conn, err := tls.Dial("tcp", port.Addr().String(), ca.ClientConfig())
		if err == nil {
			conn.Close()
		}
		shaken <- err
	}()
	select {
	case err := <-shaken:
		t.Fatalf("not bounded: %v", err)
	case <-time.After(50 * time.Millisecond):
	}
	slow.Close()
	select {
	case err := <-shaken:
		if err != nil {
			t.Error(err)
		}
	case <-time.After(time.Minute):
		t.Fatal("the slot was not freed")
	}
}

func TestCloseAbortsStalledHandshakes(t *testing.T) {
	ca := testkit.NewCA(t)
	ports := testkit.Value(Open(t.Context(), secureRole(t, ca, Options{HandshakeTimeout: time.Hour}), nil))(t)
	dial(t, ports[0])
	closed := make(chan error, 1)
	go func() { closed <- ports.Close() }()
	select {
	case err := <-closed:
		if err != nil {
			t.Error(err)
		}
	case <-time.After(time.Minute):
		t.Fatal("close waits for a handshake")
	}
	if _, err := ports[0].Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("accept after close: %v", err)
	}
}

func TestPlainHTTPOnATLSPortGetsAResponseAndIsLogged(t *testing.T) {
	var lines testkit.Log
	ca := testkit.NewCA(t)
	role := secureRole(t, ca, Options{Log: slog.New(slog.NewTextHandler(&lines, nil))})
	port := openRole(t, role)[0]
	serveEcho(t, port)
	client := dial(t, port)
	testkit.Value(io.WriteString(client, "GET /health HTTP/1.1\r\n\r\n"))(t)
	resp := make([]byte, len(plainHTTPResponse))
	if _, err := io.ReadFull(client, resp); err != nil || string(resp) != plainHTTPResponse {
		t.Errorf("%q, %v", resp, err)
	}
	port.Close()
	if !strings.Contains(lines.String(), "rejected connection on client endpoint") {
		t.Errorf("log: %s", lines.String())
	}
}

func TestErrorsNameMissingAndInvalidFiles(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("server")
	broken := ca.File("broken")
	testkit.Must(t, os.WriteFile(broken, []byte("x"), 0o600))
	good := Files{Cert: ca.File("server.crt"), Key: ca.File("server.key")}
	for want, change := range map[string]func(*Files){
		"ca.key":     func(f *Files) { f.Key = ca.File("ca.key") },
		"absent.crt": func(f *Files) { f.Cert = ca.File("absent.crt") },
		"absent.key": func(f *Files) { f.Key = ca.File("absent.key") },
		"key":        func(f *Files) { f.Key = "" },
		"server.key": func(f *Files) { f.TrustedCA = ca.File("server.key") },
		"absent.ca":  func(f *Files) { f.TrustedCA = ca.File("absent.ca") },
		"broken":     func(f *Files) { f.CRL = broken },
		"absent.crl": func(f *Files) { f.CRL = ca.File("absent.crl") },
		"client.key": func(f *Files) { f.ClientCert, f.ClientKey = f.Cert, ca.File("client.key") },
	} {
		files := good
		change(&files)
		if _, err := NewCredentials(files, Policy{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", want, err)
		}
	}
	for _, none := range []*Credentials{nil, withoutCertificate(t, ca)} {
		role := secureRole(t, ca, Options{})
		role.Options.Credentials = none
		if _, err := Open(t.Context(), role, nil); !errors.Is(err, ErrNoCertificate) {
			t.Errorf("without a certificate: %v", err)
		}
	}
}

// withoutCertificate returns credentials without a certificate.
func withoutCertificate(t testing.TB, a *testkit.CA) *Credentials {
	t.Helper()
	c := testkit.Value(NewCredentials(Files{TrustedCA: a.CertFile}, Policy{}))(t)
	return c
}

func TestALPNSelectsTheProtocol(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{}))[0]
	split := runSplit(t, NewSplit(port))
	for _, c := range []struct {
		offers []string
		speaks string
		l      net.Listener
	}{
		{[]string{"h2"}, preface, split.GRPC},
		{[]string{"http/1.1"}, "GET / HTTP/1.1\r\n\r\n", split.HTTP},
		{[]string{"h2", "http/1.1"}, preface, split.GRPC}, // gRPC, JSON or both
		{[]string{"http/1.1", "h2"}, preface, split.GRPC},
		{nil, "GET / HTTP/1.1\r\n\r\n", split.HTTP},
		{nil, preface, split.GRPC}, // gRPC clients without ALPN support
	} {
		config := ca.ClientConfig()
		config.NextProtos = c.offers
		client := testkit.Value(handshake(t, port, config))(t)
		want := "http/1.1"
		if c.speaks == preface {
			want = "h2"
		}
		if got := client.ConnectionState().NegotiatedProtocol; got != want && c.offers != nil {
			t.Errorf("offered %v, got %q", c.offers, got)
		}
		testkit.Value(io.WriteString(client, c.speaks))(t)
		server := testkit.Value(c.l.Accept())(t)
		if _, ok := ConnectionState(server); !ok {
			t.Error("the TLS state was lost in the split")
		}
		if got := OffersHTTP1(server); got != (len(c.offers) == 2) {
			t.Errorf("offered %v, and HTTP/1 beside HTTP/2: %t", c.offers, got)
		}
		server.Close()
	}
}

// The client offers only cipher suites that HTTP/2 forbids.
func TestClientWithoutHTTP2CipherSuitesGetsHTTP1(t *testing.T) {
	ca := testkit.NewCA(t)
	port := openRole(t, secureRole(t, ca, Options{}))[0]
	for _, c := range []struct {
		suite uint16
		want  string
	}{
		{tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA, "http/1.1"},
		{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, "h2"},
	} {
		config := ca.ClientConfig()
		config.NextProtos, config.MaxVersion, config.CipherSuites = []string{"h2", "http/1.1"}, tls.VersionTLS12, []uint16{c.suite}
		client := testkit.Value(handshake(t, port, config))(t)
		if got := client.ConnectionState().NegotiatedProtocol; got != c.want {
			t.Errorf("with %s: %s, want %s", tls.CipherSuiteName(c.suite), got, c.want)
		}
	}
}
