package doctor

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/pki/clientcert"
	"kvd/internal/testkit"
)

func TestValidityIsReadFromUntrustedCertificates(t *testing.T) {
	c := new(Client)
	for name, policy := range map[string]tls.ClientAuthType{"open": tls.NoClientCert, "for those with a certificate": tls.RequireAnyClientCert} {
		server := httptest.NewUnstartedServer(nil)
		server.TLS = &tls.Config{ClientAuth: policy}
		server.StartTLS()
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		want := server.Certificate().NotAfter
		if got := c.servedValidity(ctx, server.URL, false).NotAfter; !got.Equal(want) {
			t.Errorf("%s: the certificate ends %v, seen was %v", name, want, got)
		}
		for _, none := range []string{"http://127.0.0.1:1", "https://127.0.0.1:1", "::", ""} {
			if got := c.servedValidity(ctx, none, false).NotAfter; !got.IsZero() {
				t.Errorf("%q shows a certificate until %v", none, got)
			}
		}
		file := filepath.Join(t.TempDir(), "me.crt")
		testkit.Must(t, os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
		testkit.SaveAsUTF16(t, file)
		if got, err := ReadValidity(file); err != nil || !got.NotAfter.Equal(want) {
			t.Errorf("our own certificate ends %v (%v), not %v", got, err, want)
		}
		cancel()
		server.Close()
	}
	if _, err := ReadValidity("certificate_test.go"); err == nil {
		t.Error("source code is taken for a certificate")
	}
}

func TestRemainingFormatsTheTimeUntilExpiry(t *testing.T) {
	for left, want := range map[time.Duration]string{
		0: "EXPIRED", -time.Hour: "EXPIRED", 59 * time.Minute: "59 minutes", time.Hour: "1 hour", 47*time.Hour + time.Minute: "47 hours", 48 * time.Hour: "2 days", 400 * 24 * time.Hour: "400 days",
	} {
		if got := Remaining(examined.Add(left), examined); got != want {
			t.Errorf("%v: %q, not %q", left, got, want)
		}
	}
	if got := Remaining(time.Time{}, examined); got != "-" {
		t.Errorf("none: %q", got)
	}
}

func TestCertificateMetricsBecomeFindings(t *testing.T) {
	in := func(hours time.Duration) string { return fmt.Sprintln("", examined.Add(hours*time.Hour).Unix()) }
	const (
		signer   = "kvd_authority_signer 1\n"
		rotation = signer + "kvd_authority_rotation_start_timestamp_seconds"
		failing  = `kvd_tls_client_failing_seconds{address="10.0.0.9",reason="why"} `
	)
	var page strings.Builder
	page.WriteString("kvd_authority_client_certificates_in_use 14\n" + `kvd_authority_client_certificate_idle_seconds{address="0",user="job"} 240` + "\n")
	page.WriteString(`kvd_authority_client_certificate_idle_expiry_timestamp_seconds{address="0",user="job"}` + in(46))
	for i := range maxNamedClients {
		fmt.Fprintf(&page, `kvd_authority_client_certificate_in_use_expiry_timestamp_seconds{address="%d",user="job"}%s`, i, in(47))
	}
	for _, c := range []struct {
		page     string
		severity Severity
		found    string
	}{
		{rotation + in(-2), Note, "began 2 hours ago is unfinished"},
		{rotation + in(-72), Warning, "began 3 days ago is unfinished"},
		{signer + "kvd_authority_parent_expiry_timestamp_seconds" + in(120), Problem, "intermediate CA certificate expires in 5 days"},
		{`kvd_tls_expiry_timestamp_seconds{side="client",what="certificate"}` + in(120), Problem, "server certificate expires in 5 days"},
		{failing + "5", Note, "from 10.0.0.9 have failed"},
		{failing + "60", Warning, "from 10.0.0.9 have failed"},
		{page.String(), Warning, "from 0 expires in 46 hours; last used 4 minutes ago"},
		{page.String(), Problem, "from 0 expires in 47 hours"},
		{page.String(), Warning, "m1 has 4 more"},
	} {
		e := healthyExamination(1)
		e.Members[0].ClientCertificate = Validity{}
		e.Members[0].facts = factsIn(t, c.page+"\n")
		var r report
		e.checkCertificates(&r)
		if !slices.ContainsFunc(r.findings, func(f Finding) bool { return f.Severity == c.severity && strings.Contains(f.Found, c.found) }) {
			t.Errorf("want %v %q, got %+v", c.severity, c.found, r.findings)
		}
	}
}

func TestOwnShortLivedCertificateIsReportedOnlyIfItsRenewalIsLate(t *testing.T) {
	const day = 24 * time.Hour
	ca := testkit.NewCA(t)
	for _, c := range []struct {
		left                time.Duration
		renewable, reported bool
	}{{4 * day, true, false}, {day, true, true}, {4 * day, false, true}} {
		_, text := ca.Sign(&x509.Certificate{
			SerialNumber: clientcert.NewSerial(clientcert.IdentifyKey(ca.X509.RawSubjectPublicKeyInfo), c.renewable).Number(),
			NotBefore:    examined.Add(c.left - 7*day), NotAfter: examined.Add(c.left),
		}, ca.X509.PublicKey)
		testkit.Must(t, os.WriteFile(ca.File("own.crt"), text, 0o600))
		e := healthyExamination(1)
		e.own = testkit.Value(ReadValidity(ca.File("own.crt")))(t)
		var r report
		e.checkCertificates(&r)
		if slices.ContainsFunc(r.findings, func(f Finding) bool { return f.Severity == Problem }) != c.reported {
			t.Errorf("%+v: %+v", c, r.findings)
		}
	}
}
