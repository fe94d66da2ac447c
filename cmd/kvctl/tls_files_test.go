package main

import (
	"crypto/tls"
	"os"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// startMutualTLS returns the endpoint of a member that requires a client certificate.
func startMutualTLS(t *testing.T, ca *testkit.CA) string {
	t.Helper()
	config := &tls.Config{
		Certificates: []tls.Certificate{ca.Issue("member").TLS}, ClientCAs: ca.Pool(), ClientAuth: tls.RequireAndVerifyClientCert,
	}
	return "https://" + fakeetcd.Start(t, &fakeetcd.Member{}, grpc.Creds(credentials.NewTLS(config))).Addr
}

func TestTLSFilesWorkAsEditorsSaveThem(t *testing.T) {
	ca := testkit.NewCA(t)
	app := ca.Issue("app")
	args := []string{"get", "a", "--endpoints=" + startMutualTLS(t, ca), "--cacert=" + ca.CertFile, "--cert=" + app.CertFile, "--key=" + app.KeyFile}
	for flag, text := range map[string]string{
		"--cacert": string(ca.CertPEM), "--cert": string(app.CertPEM) + string(ca.CertPEM), "--key": string(app.KeyPEM),
	} {
		for name, saved := range testkit.SavedForms(t, text) {
			testkit.Must(t, os.WriteFile(ca.File("saved"), []byte(saved), 0o600))
			if r := runWith(nil, "", append(args, flag+"="+ca.File("saved"))); r.code != 0 || r.errs != "" {
				t.Fatalf("%s, %s: %+v", flag, name, r)
			}
		}
	}
}

func TestCAFileWithoutCertificatesFailsOnlyIfItIsNeeded(t *testing.T) {
	ca := testkit.NewCA(t)
	app := ca.Issue("app")
	get := func(args ...string) result {
		return runWith(nil, "", append(args, "get", "a", "--cacert=/dev/null", "--cert="+app.CertFile, "--key="+app.KeyFile))
	}
	secure := "--endpoints=" + startMutualTLS(t, ca)
	for _, r := range []result{get(secure, "--insecure-skip-tls-verify=true"), get("--endpoints=" + fakeetcd.Start(t, &fakeetcd.Member{}).URL())} {
		if r.code != 0 {
			t.Errorf("etcdctl accepts the file: %+v", r)
		}
	}
	r := get(secure)
	testkit.Contains(t, r.errs, "/dev/null: no PEM certificate")
	if r.code != cli.ExitBadArgs {
		t.Errorf("%+v", r)
	}
}

func TestEachHandshakeReadsTheClientCertificate(t *testing.T) {
	ca := testkit.NewCA(t)
	app := ca.Issue("app")
	transport := apiclient.Transport{Spec: &clientv3.ConfigSpec{Secure: &clientv3.SecureConfig{Cert: app.CertFile, Key: app.KeyFile}}}
	config := testkit.Value(transport.TLSConfig("https://127.0.0.1:1"))(t)
	renewed := ca.Issue("app")
	if !testkit.Value(config.GetClientCertificate(nil))(t).Leaf.Equal(renewed.X509) {
		t.Error("the client presents the old certificate")
	}
}
