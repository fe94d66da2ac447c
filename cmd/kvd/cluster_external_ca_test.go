package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
)

// certifyWithParentCA signs the cluster's CA with a parent CA, and checks that a client that trusts
// only the parent CA accepts all members.
func certifyWithParentCA(t *testing.T, one *testHost, all ...*testHost) {
	t.Helper()
	ca := testkit.NewCA(t, testkit.CommonName("Example Corp"))
	one.mustRunCluster(t, `Clients that trust "Example Corp" now accept the members`, "create", "--ca-cert="+ca.CertFile, "--ca-key="+ca.KeyFile)
	for _, h := range append(all, one) {
		testkit.Retry(t, "a handshake with "+h.name, func(context.Context) error {
			conn, err := tls.Dial("tcp", net.JoinHostPort(h.address, h.userPort), ca.ClientConfig())
			if err == nil {
				conn.Close()
			}
			return err
		})
	}
}

// certFlags issues a member certificate from an external CA, and returns the flags that select it.
func certFlags(ca *testkit.CA, options ...testkit.CertOption) []string {
	c := ca.Issue(rand.Text(), append([]testkit.CertOption{testkit.Hosts("kvd.example.com", "127.0.0.1")}, options...)...)
	return []string{"--ca-cert=" + ca.CertFile, "--cert=" + c.CertFile, "--key=" + c.KeyFile, "--member-hostname=kvd.example.com"}
}

func TestClusterRunsWithExternalCA(t *testing.T) {
	t.Parallel()
	c, one := testkit.NewCA(t), newTestHost(t, "one")
	for want, flags := range map[string][]string{
		"$ must be valid for this host's address, because other members connect to it: x509": certFlags(c, func(f *x509.Certificate) { f.IPAddresses = nil }),
		"does not match --member-hostname":                                                   certFlags(c, func(f *x509.Certificate) { f.DNSNames = nil }),
		"certificate has expired":                                                            certFlags(c, func(f *x509.Certificate) { f.NotAfter = time.Now().Add(-time.Minute) }),
		"incompatible key usage":                                                             certFlags(c, func(f *x509.Certificate) { f.ExtKeyUsage = f.ExtKeyUsage[:1] }),
		"signed by unknown authority":                                                        append(certFlags(testkit.NewCA(t)), "--ca-cert="+c.CertFile),
		"--key is required":                                                                  certFlags(c)[:2],
		"private key does not match":                                                         append(certFlags(c), "--key="+c.KeyFile),
		"--ca-key and --cert cannot be combined":                                             append(certFlags(c), "--ca-key="+c.KeyFile),
	} {
		want = strings.Replace(want, "$", strings.TrimPrefix(flags[1], "--cert="), 1)
		if status, output := one.runCluster(t, append([]string{"create"}, flags...)...); status != 78 || !strings.Contains(output, want) || one.isConfigured() {
			t.Errorf("want %q: status %d\n%s", want, status, output)
		}
	}
	flags := append([]string{"create"}, certFlags(c)...)
	one.mustRunCluster(t, startManually, flags...)
	one.start(t).awaitLine(t, "ready to serve client requests")
	token := tokenWord.FindString(one.mustRunCluster(t, "kvd cluster join kvd1-", flags...))

	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "uses an external CA; specify --ca-cert", "join", token)
	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "is not trusted, so the token was not sent", append([]string{"join", token}, certFlags(testkit.NewCA(t))...)...)
	two := newTestHost(t, "two")
	joining := append([]string{"join", token}, certFlags(c)...)
	two.mustRunCluster(t, startManually, joining...)
	two.start(t)
	two.awaitSocket(t)
	two.mustRunCluster(t, "votes", joining...)
	status, text, err := apiclient.AskLocal(t.Context(), one.socket(), http.MethodPost, "/rotation", nil)
	testkit.Must(t, err)
	if status != http.StatusBadRequest || !strings.Contains(string(text), "this cluster does not issue certificates") {
		t.Errorf("a rotation is not rejected: %d %s", status, text)
	}
}
