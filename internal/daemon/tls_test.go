package daemon

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/testkit"
)

// webClient returns an HTTP client that trusts a CA and presents the given certificates.
func webClient(ca *testkit.CA, show ...testkit.Cert) *http.Client {
	return &http.Client{Timeout: testkit.Timeout, Transport: &http.Transport{TLSClientConfig: ca.ClientConfig(show...)}}
}

// statusOf returns the HTTP status of a GET request.
func statusOf(c *http.Client, url string) (int, error) {
	answer, err := c.Get(url)
	if err != nil {
		return 0, err
	}
	return answer.StatusCode, answer.Body.Close()
}

func TestSecurePorts(t *testing.T) {
	ca := testkit.NewCA(t)
	here := ca.Issue("here")
	elsewhere := ca.Issue("elsewhere", testkit.Hosts("192.0.2.1"))
	d := start(t, append(flags(t.TempDir()),
		"--listen-client-urls=https://127.0.0.1:0", "--cert-file="+ca.File("here.crt"), "--key-file="+ca.File("here.key"),
		"--listen-peer-urls=https://127.0.0.1:0", "--initial-advertise-peer-urls=https://127.0.0.1:2",
		"--peer-cert-file="+ca.File("here.crt"), "--peer-key-file="+ca.File("here.key"),
		"--peer-trusted-ca-file="+ca.CertFile, "--peer-client-cert-auth",
		"--host-whitelist=only.example",
	)...)
	d.log.wait(t, "serving client traffic securely", 0)

	t.Run("gRPC", func(t *testing.T) {
		testkit.Must(t, put(t, secureClient(t, d.client(t), ca.ClientConfig()), "k", "v"))
	})
	t.Run("the whitelist is of plain requests", func(t *testing.T) {
		// This works only if the request still has its TLS state after the port has split the
		// protocols.
		if status, err := statusOf(webClient(ca), "https://"+d.client(t)+"/version"); status != http.StatusOK {
			t.Errorf("%d, %v", status, err)
		}
	})
	t.Run("who offers HTTP/2 and HTTP/1 gets HTTP/2", func(t *testing.T) {
		c := webClient(ca)
		c.Transport.(*http.Transport).ForceAttemptHTTP2 = true
		answer := testkit.Value(c.Post("https://"+d.client(t)+"/v3/kv/range", "application/json", strings.NewReader(`{"key":"aw=="}`)))(t)
		defer answer.Body.Close()
		if answer.StatusCode != http.StatusOK || answer.ProtoMajor != 2 {
			t.Errorf("%s by %s", answer.Status, answer.Proto)
		}
	})
	t.Run("peers show where they are", func(t *testing.T) {
		peer := d.url(t, "listen-peer-urls") + "/version"
		if status, err := statusOf(webClient(ca, here), peer); status != http.StatusOK {
			t.Errorf("from here: %d, %v", status, err)
		}
		if status, err := statusOf(webClient(ca, elsewhere), peer); err == nil {
			t.Errorf("with the certificate of another address: %d", status)
		}
		if status, err := statusOf(webClient(ca), peer); err == nil {
			t.Errorf("without a certificate: %d", status)
		}
	})
}

func TestPeerSANVerificationCanBeSkipped(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("here")
	elsewhere := ca.Issue("elsewhere", testkit.Hosts("192.0.2.1"))
	d := start(t, append(flags(t.TempDir()),
		"--listen-peer-urls=https://127.0.0.1:0", "--initial-advertise-peer-urls=https://127.0.0.1:2",
		"--peer-cert-file="+ca.File("here.crt"), "--peer-key-file="+ca.File("here.key"),
		"--peer-trusted-ca-file="+ca.CertFile, "--peer-skip-client-san-verification",
	)...)
	r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, d.url(t, "listen-peer-urls")+"/version", nil))(t)
	if status, _, body := roundTrip(t, webClient(ca, elsewhere), r); status != http.StatusOK {
		t.Errorf("%d: %s", status, body)
	}
}

func TestAMissingCertificateFileIsNamedBeforeAnythingIsWritten(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "data")
	gone := filepath.Join(t.TempDir(), "gone.crt")
	err := run(t, Inputs{Config: configured(t, append(flags(dir), "--listen-client-urls=https://127.0.0.1:0",
		"--cert-file="+gone, "--key-file="+gone)...)}).wait(t)
	if !errors.Is(err, os.ErrNotExist) || !strings.Contains(err.Error(), gone) {
		t.Errorf("%v", err)
	}
	if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("something was written: %v", err)
	}
}

// secureClient dials a member over TLS.
func secureClient(t *testing.T, address string, config *tls.Config) *clientv3.Client {
	t.Helper()
	c := testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{"https://" + address}, Logger: zap.NewNop(), TLS: config}))(t)
	t.Cleanup(func() { c.Close() })
	return c
}

func TestAutoTLSGeneratesCertificates(t *testing.T) {
	dir := t.TempDir()
	args := append(flags(dir), "--auto-tls", "--peer-auto-tls",
		"--listen-client-urls=https://127.0.0.1:0", "--listen-metrics-urls=https://127.0.0.1:0",
		"--listen-peer-urls=https://127.0.0.1:0", "--initial-advertise-peer-urls=https://127.0.0.1:2")
	trust := func(side string) *tls.Config {
		pool := x509.NewCertPool()
		if !pool.AppendCertsFromPEM([]byte(read(t, filepath.Join(dir, "fixtures", side, "cert.pem")))) {
			t.Fatalf("no certificate for %s", side)
		}
		return &tls.Config{RootCAs: pool}
	}
	var made string
	for range 2 { // The second start reuses the certificates.
		d := start(t, args...)
		client := trust("client")
		testkit.Must(t, put(t, secureClient(t, d.client(t), client), "k", "v"))
		for url, config := range map[string]*tls.Config{
			d.url(t, "listen-metrics-urls") + "/health": client,
			d.url(t, "listen-peer-urls") + "/version":   trust("peer"),
		} {
			r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil))(t)
			if status, _, body := roundTrip(t, &http.Client{Transport: &http.Transport{TLSClientConfig: config}}, r); status != http.StatusOK {
				t.Errorf("%s: %d: %s", url, status, body)
			}
		}
		is := read(t, filepath.Join(dir, "fixtures", "client", "cert.pem"))
		if made != "" && made != is {
			t.Error("made anew")
		}
		made = is
		testkit.Must(t, d.stop(t))
	}
}

func TestConfiguredCertificatesOverrideAutoTLS(t *testing.T) {
	ca, dir := testkit.NewCA(t), t.TempDir()
	ca.Issue("here")
	d := start(t, append(flags(dir), "--auto-tls", "--listen-client-urls=https://127.0.0.1:0",
		"--cert-file="+ca.File("here.crt"), "--key-file="+ca.File("here.key"))...)
	d.log.wait(t, "ignoring client auto TLS since certs given", 0)
	testkit.Must(t, put(t, secureClient(t, d.client(t), ca.ClientConfig()), "k", "v"))
	if _, err := os.Stat(filepath.Join(dir, "fixtures")); err == nil {
		t.Error("some were made")
	}
}

func TestAutoTLSGeneratesNothingForPlaintextPorts(t *testing.T) {
	dir := t.TempDir()
	start(t, append(flags(dir), "--auto-tls", "--peer-auto-tls")...)
	if _, err := os.Stat(filepath.Join(dir, "fixtures")); err == nil {
		t.Error("some were made")
	}
}

func TestAutoTLSStillRequiresClientCertificates(t *testing.T) {
	ca := testkit.NewCA(t)
	alice := ca.Issue("alice")
	d := start(t, append(flags(t.TempDir()), "--auto-tls", "--listen-client-urls=https://127.0.0.1:0",
		"--client-cert-auth", "--trusted-ca-file="+ca.CertFile)...)
	get := func(show ...tls.Certificate) error {
		c := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true, Certificates: show}}}
		_, err := statusOf(c, "https://"+d.client(t)+"/version")
		return err
	}
	if err := get(alice.TLS); err != nil {
		t.Errorf("alice: %v", err)
	}
	if get() == nil {
		t.Error("answered who showed nothing")
	}
}

func TestRevokedClientsAndPeersAreRejected(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("here")
	alice, bob := ca.Issue("alice"), ca.Issue("bob")
	ca.Revoke("revoked.crl", bob)
	d := start(t, append(flags(t.TempDir()),
		"--listen-client-urls=https://127.0.0.1:0", "--cert-file="+ca.File("here.crt"), "--key-file="+ca.File("here.key"),
		"--trusted-ca-file="+ca.CertFile, "--client-crl-file="+ca.File("revoked.crl"),
		"--listen-peer-urls=https://127.0.0.1:0", "--initial-advertise-peer-urls=https://127.0.0.1:2",
		"--peer-cert-file="+ca.File("here.crt"), "--peer-key-file="+ca.File("here.key"),
		"--peer-trusted-ca-file="+ca.CertFile, "--peer-crl-file="+ca.File("revoked.crl"),
	)...)
	for _, url := range []string{"https://" + d.client(t) + "/version", d.url(t, "listen-peer-urls") + "/version"} {
		for name, c := range map[string]struct {
			show testkit.Cert
			in   bool
		}{"alice": {alice, true}, "bob": {bob, false}} {
			if _, err := statusOf(webClient(ca, c.show), url); (err == nil) != c.in {
				t.Errorf("%s, %s: %v", url, name, err)
			}
		}
	}
}

func TestExistingMemberIgnoresBootstrapOptions(t *testing.T) {
	dir := t.TempDir()
	d := start(t, flags(dir)...)
	testkit.Must(t, put(t, d.dial(t), "k", "v"))
	testkit.Must(t, d.stop(t))
	for _, args := range [][]string{
		{"--initial-cluster-state=existing", "--initial-cluster=n1=http://127.0.0.1:2,n2=http://127.0.0.1:3"},
		{"--discovery-srv=example.com"},
		{"--discovery-endpoints=http://127.0.0.1:1", "--discovery-token=t"},
		{"--force-new-cluster"},
	} {
		d := start(t, flags(dir, args...)...)
		if got := get(t, d.dial(t), "k"); got != "v" {
			t.Errorf("%v: k is %q", args, got)
		}
		if strings.HasPrefix(args[0], "--discovery-endpoints") {
			d.log.wait(t, "discovery token is ignored since cluster already initialized; valid logs are found", 0)
		}
		testkit.Must(t, d.stop(t))
	}
}
