package daemon

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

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
