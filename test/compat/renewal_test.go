package compat

import (
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"

	"kvd/internal/pki/clientcert"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// certificateDir is a directory that "kvctl client-certificate" has written.
type certificateDir struct {
	t          *testing.T
	path, user string
}

func issueInto(t *testing.T, signer *oracle.Host, user string, flags ...string) certificateDir {
	t.Helper()
	d := certificateDir{t, t.TempDir(), user}
	signer.MustKvctl(append([]string{"client-certificate", user, "--role=root", "--dir=" + d.path}, flags...)...)
	return d
}

func (d certificateDir) read(name string) string {
	return testkit.Read(d.t, filepath.Join(d.path, name))
}

func (d certificateDir) setEndpoints(text string) {
	testkit.Must(d.t, os.WriteFile(filepath.Join(d.path, "endpoints"), []byte(text), 0o644))
}

func (d certificateDir) renew() (string, error) {
	return oracle.Kvctl(d.t).Run(d.t, "client-certificate", "--renew", "--dir="+d.path, "--command-timeout=20s")
}

// awaitRenewal repeats the renewal until its output has a text.
func (d certificateDir) awaitRenewal(text string) (err error) {
	d.t.Helper()
	testkit.Eventually(d.t, "the renewal says "+text, func() bool {
		var output string
		output, err = d.renew()
		return strings.Contains(output, text)
	})
	return err
}

func (d certificateDir) wantFailure(reason string) {
	d.t.Helper()
	before := d.read(d.user + ".crt")
	if err := d.awaitRenewal(reason); err == nil || d.read(d.user+".crt") != before {
		d.t.Errorf("%s: the command must fail and keep the file; its error is %v", reason, err)
	}
}

// post returns the status of a renewal request that kvctl would not send.
func (d certificateDir) post(h *oracle.Host, header http.Header) int {
	files := transport.TLSInfo{
		TrustedCAFile: filepath.Join(d.path, "ca.crt"),
		CertFile:      filepath.Join(d.path, d.user+".crt"), KeyFile: filepath.Join(d.path, d.user+".key"),
	}
	request := testkit.Value(http.NewRequestWithContext(d.t.Context(), http.MethodPost, clientURLOf(h)+clientcert.RenewalPath, nil))(d.t)
	request.Header = header
	config := testkit.Value(files.ClientConfig())(d.t)
	client := &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true, DisableKeepAlives: true}
	response, err := client.RoundTrip(request)
	testkit.Must(d.t, err)
	response.Body.Close()
	return response.StatusCode
}

func clientURLOf(h *oracle.Host) string { return "https://127.0.0.1:" + h.ClientPort }

func TestRenewalIsRejectedWithItsReason(t *testing.T) {
	t.Parallel()
	h := oracle.NewHost(t, "one")
	h.CreateCluster()

	ordinary := issueInto(t, h, "ordinary", "--for=kvctl")
	ordinary.wantFailure("not renewable")
	conversion, _ := h.Kvctl("client-certificate", "ordinary", "--renewable", "--dir="+ordinary.path)
	testkit.Contains(t, conversion, "use an empty directory")
	if status := ordinary.post(h, http.Header{}); status != http.StatusForbidden {
		t.Errorf("an ordinary certificate gets the status %d", status)
	}
	testkit.Eventually(t, "requests are rate-limited", func() bool { return ordinary.post(h, http.Header{}) == http.StatusTooManyRequests })

	expired := issueInto(t, h, "expired", "--renewable", "--ttl=1ns")
	expired.wantFailure("expired at")
	output, _ := oracle.Kvctl(t).Run(t, "--context="+expired.path, "--command-timeout=100ms", "get", "key")
	testkit.Contains(t, output, "expired.crt expired at")

	deleted := issueInto(t, h, "deleted", "--renewable")
	h.MustKvctl("user", "delete", "deleted")
	deleted.wantFailure("the key may be revoked")

	app := issueInto(t, h, "app", "--renewable")
	if own, foreign := app.post(h, http.Header{}), app.post(h, http.Header{"Origin": {"null"}}); own != http.StatusOK || foreign != http.StatusForbidden {
		t.Errorf("the status is %d, and %d for a web page", own, foreign)
	}
	h.MustKvctl("cluster", "rotate")
	app.wantFailure("its CA has been replaced")
	h.MustKvctl("client-certificate", "app", "--dir="+app.path) // This is the command that the rotation prints.
	h.MustKvctl("client-certificate", "another", "--dir="+app.path)
	testkit.Must(t, app.awaitRenewal("will be renewed after"))
	testkit.Must(t, os.Rename(app.path+"/app.crt", app.path+"/target"))
	testkit.Must(t, os.Symlink("target", app.path+"/app.crt"))
	app.wantFailure("is a symbolic link")
	testkit.Contains(t, h.Log(), "too many renewal requests", "failed to renew a client certificate", "not due for renewal")
}

func TestRenewalFindsASignerAndLearnsTheEndpoints(t *testing.T) {
	t.Parallel()
	first, second := oracle.NewHost(t, "one"), oracle.NewHost(t, "two")
	token := regexp.MustCompile(`kvd1-\S+`).FindString(first.CreateCluster())
	first.MustKvctl("cluster", "authority", "--signers=one")
	app := issueInto(t, first, "app", "--renewable")
	second.JoinCluster(token)

	// The first endpoint is down, and the second is not a signer.
	app.setEndpoints("\ufeff# typed on Windows\r\n127.0.0.1:" + testkit.FreePort(t) + ", " + clientURLOf(second) + "/\r\n")
	findings, _ := oracle.Kvctl(t).Run(t, "--context="+app.path, "doctor")
	testkit.Contains(t, findings, "does not respond, and no member advertises it")
	testkit.Must(t, app.awaitRenewal("will be renewed after"))
	testkit.Contains(t, app.read("endpoints"), clientURLOf(first)+"\n", clientURLOf(second)+"\n")
	testkit.Contains(t, first.Log(), "not due for renewal")
	testkit.Value(oracle.Kvctl(t).Run(t, "--context="+app.path, "put", "key", "value"))(t)

	alias := "localhost:" + second.ClientPort
	app.setEndpoints(alias)
	testkit.Must(t, app.awaitRenewal("will be renewed after"))
	if got := app.read("endpoints"); got != alias {
		t.Errorf("an alias was replaced with %q", got)
	}

	second.Stop()
	testkit.Contains(t, first.MustKvctl("cluster", "revoke", "app"), "have not confirmed the revocation", "two")
}

func TestRenewalWorksBesideEtcdAndThePreviousReleaseWithOnlyAParentCA(t *testing.T) {
	testkit.Long(t)
	t.Parallel()
	current, previous := oracle.NewHost(t, "current"), oracle.NewHost(t, "previous")
	previous.Server = oracle.Previous(t)
	token := regexp.MustCompile(`kvd1-\S+`).FindString(current.CreateCluster())
	parent := testkit.NewCA(t)
	current.KvdCluster("create", "--ca-cert="+parent.CertFile, "--ca-key="+parent.KeyFile)
	previous.JoinCluster(token)
	cert := parent.Issue("etcd")
	etcd := oracle.Start(t, oracle.Etcd(t), oracle.Options{
		ClientURL: "https://" + testkit.FreeAddress(t), TLS: parent.ClientConfig(),
		Args: []string{"--cert-file=" + cert.CertFile, "--key-file=" + cert.KeyFile},
	})

	app := issueInto(t, current, "app", "--renewable", "--ttl=45s")
	testkit.Must(t, os.WriteFile(filepath.Join(app.path, "ca.crt"), []byte(testkit.Read(t, parent.CertFile)), 0o644))
	app.setEndpoints(etcd.ClientURL)
	app.wantFailure("does not renew certificates")
	for first := app.read("app.crt"); app.read("app.crt") == first; time.Sleep(2 * time.Second) { // Requests are rate-limited.
		app.setEndpoints(etcd.ClientURL + "," + clientURLOf(current))
		if output, _ := app.renew(); strings.Contains(output, "expired at") {
			t.Fatal(output)
		}
	}
	app.setEndpoints(clientURLOf(previous))
	testkit.Value(oracle.Kvctl(t).Run(t, "--context="+app.path, "--command-timeout=20s", "put", "key", "value"))(t)
}

func TestADeletedUsersCertificateStaysRevokedWhenTheNameReturns(t *testing.T) {
	t.Parallel()
	signer, other := oracle.NewHost(t, "one"), oracle.NewHost(t, "two")
	token := regexp.MustCompile(`kvd1-\S+`).FindString(signer.CreateCluster())
	signer.MustKvctl("cluster", "authority", "--signers=one")
	other.JoinCluster(token)
	app := issueInto(t, signer, "app", "--for=kvctl")
	issue := func() string { return signer.MustKvctl("client-certificate", "app", "--role=root", "--dir="+app.path) }
	cert, key := app.read("app.crt"), app.read("app.key")
	if said := issue(); app.read("app.crt") != cert || strings.Contains(said, "Restart") {
		t.Errorf("a repetition has replaced the certificate:\n%s", said)
	}
	stolen := filepath.Join(t.TempDir(), "stolen")
	testkit.Must(t, os.CopyFS(stolen, os.DirFS(app.path)))
	put := func(dir, timeout string) (string, error) {
		return oracle.Kvctl(t).Run(t, "--context="+dir, "--dial-timeout="+timeout, "--command-timeout="+timeout, "put", "key", "value")
	}
	testkit.Value(put(stolen, "20s"))(t)

	other.MustKvctl("user", "delete", "app")
	if said := issue(); app.read("app.key") == key {
		t.Errorf("the revoked key is certified again:\n%s", said)
	}
	testkit.Value(put(app.path, "20s"))(t)
	testkit.Eventually(t, "the old certificate is rejected", func() bool {
		said, err := put(stolen, "2s")
		return err != nil && strings.Contains(said, "certificate")
	})
}
