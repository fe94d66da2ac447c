package doctor

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"time"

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
