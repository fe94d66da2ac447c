package listen

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestSelfSignedCertificateServes(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "fixtures", "client")
	urls := []url.URL{
		parseURL(t, "https://127.0.0.1:0"), parseURL(t, "https://localhost:2379"), parseURL(t, "https://[::1]:2379"),
		parseURL(t, "unixs:///run/kvd.sock"), parseURL(t, "https://localhost:2378"),
	}
	made := testkit.Value(SelfSign(dir, urls, 2))(t)
	// Rounding allows for daylight saving time changes.
	if left := time.Until(made.NotAfter); !made.Generated || left.Round(24*time.Hour) != 730*24*time.Hour {
		t.Errorf("%+v", made)
	}
	if info, err := os.Stat(made.KeyFile); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("key: %v, %v", info, err)
	}
	port := openRole(t, Role{Option: "listen-client-urls", URLs: urls[:1], Options: Options{Credentials: credentialsOf(t, nil, Files{Cert: made.CertFile, Key: made.KeyFile}, Policy{})}})[0]
	serveEcho(t, port)
	text := testkit.Value(os.ReadFile(made.CertFile))(t)
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(text) {
		t.Fatal("no certificate")
	}
	for name, want := range map[string]bool{"127.0.0.1": true, "localhost": true, "::1": true, "127.0.0.2": false, "example.com": false} {
		if got := echoes(t, port, &tls.Config{RootCAs: pool, ServerName: name}); got != want {
			t.Errorf("%s: %t", name, got)
		}
	}
	if echoes(t, port, &tls.Config{ServerName: "127.0.0.1"}) {
		t.Error("trusted by a client that does not have the certificate")
	}
}

func TestSelfSignedCertificateIsKept(t *testing.T) {
	dir := t.TempDir()
	first, err := SelfSign(dir, []url.URL{parseURL(t, "https://127.0.0.1:1")}, 0) // expires immediately
	testkit.Must(t, err)
	text := testkit.Value(os.ReadFile(first.CertFile))(t)
	again := testkit.Value(SelfSign(dir, []url.URL{parseURL(t, "https://localhost:1")}, 5))(t)
	kept, err := os.ReadFile(again.CertFile)
	if err != nil || again.Generated || !bytes.Equal(text, kept) || again.NotAfter.After(time.Now()) {
		t.Errorf("%+v, %v", again, err)
	}
	// A certificate without its key is replaced.
	testkit.Must(t, os.Remove(again.KeyFile))
	anew, err := SelfSign(dir, nil, 1)
	if err != nil || !anew.Generated {
		t.Errorf("%+v, %v", anew, err)
	}
	if _, err := tls.LoadX509KeyPair(anew.CertFile, anew.KeyFile); err != nil {
		t.Error(err)
	}
}

func TestInvalidSelfSignedCertificateIsReported(t *testing.T) {
	dir := t.TempDir()
	err := errors.Join(
		os.WriteFile(filepath.Join(dir, "cert.pem"), []byte("x"), 0o600),
		os.WriteFile(filepath.Join(dir, "key.pem"), []byte("x"), 0o600),
	)
	testkit.Must(t, err)
	if _, err := SelfSign(dir, nil, 1); err == nil || !strings.Contains(err.Error(), "cert.pem") || !strings.Contains(err.Error(), "remove both") {
		t.Errorf("%v", err)
	}
}
