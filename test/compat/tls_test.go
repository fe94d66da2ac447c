package compat

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// startSecure runs a server with a plain port, which says when it is ready, and
// one that speaks TLS.
func startSecure(t *testing.T, bin oracle.Binary, flags ...string) (m *oracle.Member, address string) {
	t.Helper()
	plain, address := testkit.FreeAddress(t), testkit.FreeAddress(t)
	return oracle.Start(t, bin, oracle.Options{
		ClientURL: "http://" + plain,
		Args:      append([]string{"--listen-client-urls=http://" + plain + ",https://" + address}, flags...),
	}), address
}

// getOverTLS asks for a page over TLS and HTTP/1, and writes down what came of it.
func getOverTLS(t *testing.T, network, address string, config *tls.Config) string {
	t.Helper()
	dialer := &net.Dialer{Timeout: answerWithin}
	raw := testkit.Value(dialer.Dial(network, address))(t)
	defer raw.Close()
	testkit.Must(t, raw.SetDeadline(time.Now().Add(answerWithin)))
	conn := tls.Client(raw, config)
	if err := conn.Handshake(); err != nil {
		return "refused"
	}
	if _, err := io.WriteString(conn, "GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"); err != nil {
		return "refused"
	}
	answer, err := http.ReadResponse(bufio.NewReader(conn), nil)
	if err != nil {
		return "refused" // TLS 1.3 reports a rejection only now
	}
	answer.Body.Close()
	state := conn.ConnectionState()
	return fmt.Sprintf("%d over %s, %s", answer.StatusCode, tls.VersionName(state.Version), tls.CipherSuiteName(state.CipherSuite))
}

// callOver asks for the status by gRPC, and writes down what came of it.
func callOver(t *testing.T, address string, how credentials.TransportCredentials) string {
	t.Helper()
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(how), grpc.WithDisableRetry(), grpc.WithDisableServiceConfig())
	testkit.Must(t, err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), answerWithin)
	defer cancel()
	_, err = pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	return status.Code(err).String()
}

// clientConfigs are clients of every kind; those that show something that is not in
// order, too.
func clientConfigs(t *testing.T, a *testkit.CA) map[string]*tls.Config {
	outsider := testkit.NewCA(t)
	version := func(of uint16) *tls.Config {
		c := a.ClientConfig(a.Issue("visitor"))
		c.MinVersion, c.MaxVersion = of, of
		return c
	}
	suite := func(of uint16) *tls.Config {
		c := version(tls.VersionTLS12)
		c.CipherSuites = []uint16{of}
		return c
	}
	offers := func(protocols ...string) *tls.Config {
		c := a.ClientConfig(a.Issue("visitor"))
		c.NextProtos = protocols
		return c
	}
	return map[string]*tls.Config{
		"shows nothing":                      a.ClientConfig(),
		"shows a certificate":                a.ClientConfig(a.Issue("visitor")),
		"of another CA":                      a.ClientConfig(outsider.Issue("visitor")),
		"that has expired":                   a.ClientConfig(a.Issue("visitor", testkit.Valid(-time.Hour, -time.Minute))),
		"that is not valid yet":              a.ClientConfig(a.Issue("visitor", testkit.Valid(time.Hour, 3*time.Hour))),
		"for servers":                        a.ClientConfig(a.Issue("visitor", testkit.Usage(x509.ExtKeyUsageServerAuth))),
		"for clients":                        a.ClientConfig(a.Issue("visitor", testkit.Usage(x509.ExtKeyUsageClientAuth))),
		"of no name":                         a.ClientConfig(a.Issue("nameless", testkit.Hosts(), testkit.Usage(x509.ExtKeyUsageClientAuth))),
		"of another address":                 a.ClientConfig(a.Issue("visitor", testkit.Hosts("192.0.2.1"))),
		"with the right host name":           a.ClientConfig(a.Issue("visitor", testkit.Hosts("127.0.0.1", "good.example", "localhost"))),
		"with a wrong host name":             a.ClientConfig(a.Issue("visitor", testkit.Hosts("127.0.0.1", "bad.example", "localhost"))),
		"with a wildcard":                    a.ClientConfig(a.Issue("visitor", testkit.Hosts("127.0.0.1", "*.example", "localhost"))),
		"with the right common name":         a.ClientConfig(a.Issue("good")),
		"trusts another CA":                  outsider.ClientConfig(a.Issue("visitor")),
		"speaks TLS 1.1":                     version(tls.VersionTLS11),
		"speaks TLS 1.2":                     version(tls.VersionTLS12),
		"speaks TLS 1.3":                     version(tls.VersionTLS13),
		"speaks one suite":                   suite(tls.TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
		"speaks another suite":               suite(tls.TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
		"speaks an old suite":                suite(tls.TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA),
		"offers HTTP/1":                      offers("http/1.1"),
		"offers a protocol of its own":       offers("kvd-test"),
		"offers HTTP/1 and one of its own":   offers("kvd-test", "http/1.1"),
		"offers no protocol, shows, and 1.2": version(tls.VersionTLS12),
	}
}

// TestClientCertificatesAreAcceptedAsInEtcd performs real handshakes between every kind of client and every
// kind of port.
func TestClientCertificatesAreAcceptedAsInEtcd(t *testing.T) {
	t.Parallel()
	for name, more := range map[string][]string{
		"certificate":      nil,
		"authority":        {"--trusted-ca-file=CA", "--client-cert-auth"},
		"revoked":          {"--trusted-ca-file=CA", "--client-crl-file=CRL"},
		"host name":        {"--trusted-ca-file=CA", "--client-cert-allowed-hostname=good.example,other.example"},
		"TLS 1.2 at most":  {"--tls-max-version=TLS1.2"},
		"TLS 1.3 at least": {"--tls-min-version=TLS1.3"},
		"suites": {"--tls-max-version=TLS1.2", "--cipher-suites=" +
			"TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := testkit.NewCA(t)
			a.Issue("server")
			who := clientConfigs(t, a)
			revoked := a.Issue("revoked")
			who["revoked"] = a.ClientConfig(revoked)
			a.Revoke("revoked.crl", revoked)
			flags := []string{"--cert-file=" + a.File("server.crt"), "--key-file=" + a.File("server.key")}
			for _, flag := range more {
				flags = append(flags, strings.NewReplacer("CA", a.File("ca.crt"), "CRL", a.File("revoked.crl")).Replace(flag))
			}
			_, reference := startSecure(t, oracle.Etcd(t), flags...)
			_, underTest := startSecure(t, oracle.UnderTest(t), flags...)
			in := 0
			for clientKind, config := range who {
				want, got := getOverTLS(t, "tcp", reference, config), getOverTLS(t, "tcp", underTest, config)
				if want != got {
					t.Errorf("%s, by HTTP/1: etcd %q, kvd %q", clientKind, want, got)
				}
				if want != "refused" {
					in++
				}
				want, got = callOver(t, reference, credentials.NewTLS(config)), callOver(t, underTest, credentials.NewTLS(config))
				if want != got {
					t.Errorf("%s, by gRPC: etcd %q, kvd %q", clientKind, want, got)
				}
			}
			if in == 0 || in == len(who) {
				t.Errorf("%d of %d were let in", in, len(who))
			}
			if want, got := callOver(t, reference, insecure.NewCredentials()), callOver(t, underTest, insecure.NewCredentials()); want != got {
				t.Errorf("plain gRPC: etcd %q, kvd %q", want, got)
			}
			// etcd closes the connection, kvd says why first.
			if want, got := plainOver(t, reference), plainOver(t, underTest); want != "" || !strings.HasPrefix(got, "HTTP/1.0 400") {
				t.Errorf("plain HTTP: etcd %q, kvd %q", want, got)
			}
		})
	}
}

// plainOver forgets the s of https.
func plainOver(t *testing.T, address string) string {
	t.Helper()
	conn := testkit.Value(net.DialTimeout("tcp", address, answerWithin))(t)
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(answerWithin)) // the read reports the error
	if _, err := io.WriteString(conn, "GET /health HTTP/1.1\r\nHost: x\r\n\r\n"); err != nil {
		return "refused"
	}
	b, _ := io.ReadAll(conn) // what came before it was closed
	return string(b)
}

// TestPeerCertificatesAreAcceptedAsInEtcd does the same on peer ports, which also check a certificate against
// the source address.
func TestPeerCertificatesAreAcceptedAsInEtcd(t *testing.T) {
	t.Parallel()
	for name, more := range map[string][]string{
		"certificate":       nil,
		"authority":         {"--peer-trusted-ca-file=CA", "--peer-client-cert-auth"},
		"revoked":           {"--peer-trusted-ca-file=CA", "--peer-crl-file=CRL"},
		"common name":       {"--peer-trusted-ca-file=CA", "--peer-cert-allowed-cn=good,server"},
		"host name":         {"--peer-trusted-ca-file=CA", "--peer-cert-allowed-hostname=good.example"},
		"without addresses": {"--peer-trusted-ca-file=CA", "--peer-skip-client-san-verification"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := testkit.NewCA(t)
			a.Issue("server", testkit.Hosts("127.0.0.1", "good.example"))
			who := clientConfigs(t, a)
			revoked := a.Issue("revoked")
			who["revoked"] = a.ClientConfig(revoked)
			a.Revoke("revoked.crl", revoked)
			flags := []string{"--peer-cert-file=" + a.File("server.crt"), "--peer-key-file=" + a.File("server.key")}
			for _, flag := range more {
				flags = append(flags, strings.NewReplacer("CA", a.File("ca.crt"), "CRL", a.File("revoked.crl")).Replace(flag))
			}
			var at [2]string
			for i, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
				at[i] = testkit.FreeAddress(t)
				oracle.Start(t, bin, oracle.Options{PeerURL: "https://" + at[i], Args: flags})
			}
			for clientKind, config := range who {
				if want, got := getOverTLS(t, "tcp", at[0], config), getOverTLS(t, "tcp", at[1], config); want != got {
					t.Errorf("%s: etcd %q, kvd %q", clientKind, want, got)
				}
			}
		})
	}
}

func TestUnixSocketsServeClients(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("server", testkit.Hosts("127.0.0.1", "localhost"))
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		dir := t.TempDir()
		plain, secure := filepath.Join(dir, "plain"), filepath.Join(dir, "secure")
		tcp := "http://" + testkit.FreeAddress(t)
		oracle.Start(t, bin, oracle.Options{ClientURL: tcp, Args: []string{
			"--listen-client-urls=" + tcp + ",unix://" + plain + ",unixs://" + secure,
			"--cert-file=" + a.File("server.crt"), "--key-file=" + a.File("server.key"),
		}})
		if got := callOver(t, "unix:"+plain, insecure.NewCredentials()); got != "OK" {
			t.Errorf("%s: %s on a plain socket", bin.Name, got)
		}
		if got := callOver(t, "unix:"+secure, credentials.NewTLS(a.ClientConfig())); got != "OK" {
			t.Errorf("%s: %s on a socket with TLS", bin.Name, got)
		}
		if got := getOverTLS(t, "unix", secure, a.ClientConfig()); !strings.HasPrefix(got, "200 ") {
			t.Errorf("%s: HTTP/1 on a socket with TLS: %s", bin.Name, got)
		}
	}
}

func TestHTTPAndGRPCCanUseSeparateTLSPorts(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("server")
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		calls, web, plain := testkit.FreeAddress(t), testkit.FreeAddress(t), "http://"+testkit.FreeAddress(t)
		oracle.Start(t, bin, oracle.Options{ClientURL: plain, Args: []string{
			"--listen-client-urls=https://" + calls, "--listen-client-http-urls=" + plain + ",https://" + web,
			"--cert-file=" + a.File("server.crt"), "--key-file=" + a.File("server.key"),
			"--trusted-ca-file=" + a.File("ca.crt"),
		}})
		shown := func() *tls.Config { return a.ClientConfig(a.Issue("visitor")) }
		if got := callOver(t, calls, credentials.NewTLS(shown())); got != "OK" {
			t.Errorf("%s: gRPC on its port: %s", bin.Name, got)
		}
		if got := callOver(t, web, credentials.NewTLS(shown())); got == "OK" { // etcd says Unimplemented, kvd speaks no HTTP/2 there
			t.Errorf("%s: gRPC on the port of HTTP/1", bin.Name)
		}
		if got := getOverTLS(t, "tcp", web, shown()); !strings.HasPrefix(got, "200 ") {
			t.Errorf("%s: HTTP/1 on its port: %s", bin.Name, got)
		}
		if got := getOverTLS(t, "tcp", calls, shown()); got != "refused" {
			t.Errorf("%s: HTTP/1 on the port of gRPC: %s", bin.Name, got)
		}
		if got := getOverTLS(t, "tcp", web, a.ClientConfig()); got != "refused" {
			t.Errorf("%s: without a certificate: %s", bin.Name, got)
		}
	}
}

func TestOneAddressServesBothSchemes(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("server")
	for _, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		address := testkit.FreeAddress(t)
		oracle.Start(t, bin, oracle.Options{ClientURL: "http://" + address, Args: []string{
			"--listen-client-urls=http://" + address + ",https://" + address,
			"--cert-file=" + a.File("server.crt"), "--key-file=" + a.File("server.key"),
		}})
		for name, how := range map[string]credentials.TransportCredentials{"plain": insecure.NewCredentials(), "TLS": credentials.NewTLS(a.ClientConfig())} {
			if got := callOver(t, address, how); got != "OK" {
				t.Errorf("%s: %s: %s", bin.Name, name, got)
			}
		}
		if got := getOverTLS(t, "tcp", address, a.ClientConfig()); !strings.HasPrefix(got, "200 ") {
			t.Errorf("%s: HTTP/1 over TLS: %s", bin.Name, got)
		}
	}
}

// The members use certificates from one CA, and also self-signed certificates.
func TestKvdAndEtcdPeersConnectOverTLS(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("server")
	for name, flags := range map[string][]string{
		"of one CA": {
			"--peer-cert-file=" + a.File("server.crt"), "--peer-key-file=" + a.File("server.key"),
			"--peer-trusted-ca-file=" + a.File("ca.crt"), "--peer-client-cert-auth", "--peer-cert-allowed-cn=server",
		},
		"of their own": {"--peer-auto-tls"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := oracle.StartCluster(t, []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t), oracle.UnderTest(t)}, oracle.ClusterOptions{
				Args:   flags,
				Member: func(_ int, o *oracle.Options) { o.PeerURL = strings.Replace(o.PeerURL, "http:", "https:", 1) },
			})
			writeThroughAll(t, c)
		})
	}
}

// The host of each peer URL names a file in the working directory, as in etcd.
func TestKvdAndEtcdPeersConnectOverUnixSockets(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t), oracle.UnderTest(t)}, oracle.ClusterOptions{
		Member: func(i int, o *oracle.Options) {
			o.PeerURL = fmt.Sprintf("unix://localhost:%d", i+1)
			o.Wrapper = []string{"/bin/sh", "-c", `cd ` + dir + ` && exec "$0" "$@"`}
		},
	})
	writeThroughAll(t, c)
}

// writeThroughAll writes through each member and reads through all.
func writeThroughAll(t *testing.T, c *oracle.Cluster) {
	t.Helper()
	for i := range c.Members {
		key := fmt.Sprint("through-", i)
		testkit.Value(c.Client(t, i).Put(t.Context(), key, "v"))(t)
		for j := range c.Members {
			if resp, err := c.Client(t, j).Get(t.Context(), key); err != nil || len(resp.Kvs) != 1 {
				t.Errorf("%s through member %d: %v", key, j, err)
			}
		}
	}
}

func TestClientPortKeepsOnlyTheCAsThatThePeerPortKeeps(t *testing.T) {
	t.Parallel()
	own, other := testkit.NewCA(t), testkit.NewCA(t, testkit.CommonName("other"))
	shared, separate := filepath.Join(t.TempDir(), "ca.crt"), filepath.Join(t.TempDir(), "clients.crt")
	trust := func(bundle string) {
		testkit.Must(t, os.WriteFile(shared, []byte(bundle), 0o600))
		testkit.Must(t, os.WriteFile(separate, []byte(bundle), 0o600))
	}
	trust(testkit.Read(t, own.CertFile) + testkit.Read(t, other.CertFile))
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{Size: 2, Member: func(i int, o *oracle.Options) {
		cert := own.Issue(o.Name)
		o.PeerURL = strings.Replace(o.PeerURL, "http:", "https:", 1)
		o.Args = append(o.Args, "--peer-trusted-ca-file="+shared, "--peer-cert-file="+cert.CertFile, "--peer-key-file="+cert.KeyFile,
			"--trusted-ca-file="+[]string{shared, separate}[i], "--cert-file="+cert.CertFile, "--key-file="+cert.KeyFile,
			"--listen-metrics-urls=https://"+testkit.FreeAddress(t)) // This port uses the client files.
	}})
	trust(testkit.Read(t, other.CertFile))
	for i, want := range []string{"restore that file", "files of client TLS are in service"} {
		testkit.Eventually(t, "the member logs "+want, func() bool { return strings.Contains(c.Members[i].Log(), want) })
	}
}
