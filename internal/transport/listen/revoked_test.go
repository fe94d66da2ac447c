package listen

import (
	"bytes"
	"crypto/tls"
	"encoding/pem"
	"io"
	"log/slog"
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// revoke writes the CA's revocation list to revoked.crl, in PEM if armored is true and otherwise in
// DER.
func revoke(t testing.TB, ca *testkit.CA, armored bool, certs ...testkit.Cert) {
	t.Helper()
	if path := ca.Revoke("revoked.crl", certs...); armored {
		der := testkit.Value(os.ReadFile(path))(t)
		testkit.Must(t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: "X509 CRL", Bytes: der}), 0o600))
	}
}

// echoes reports whether an echoing port accepts a client.
func echoes(t *testing.T, port *Port, config *tls.Config) bool {
	t.Helper()
	client, err := handshake(t, port, config)
	if err != nil {
		return false
	}
	if _, err := client.Write([]byte("x")); err != nil {
		return false
	}
	_, err = io.ReadFull(client, make([]byte, 1)) // TLS 1.3 reports a rejection only now.
	return err == nil
}

func TestRevokedCertificatesAreRejected(t *testing.T) {
	for _, armored := range []bool{false, true} {
		ca := testkit.NewCA(t)
		list := ca.File("revoked.crl")
		alice, bob := ca.Issue("alice"), ca.Issue("bob")
		revoke(t, ca, armored, bob, ca.Issue("carol"))
		var logged bytes.Buffer
		credentials := credentialsOf(t, ca, Files{TrustedCA: ca.CertFile, CRL: list}, Policy{})
		port := openRole(t, secureRole(t, ca, Options{Credentials: credentials, Log: slog.New(slog.NewTextHandler(&logged, nil))}))[0]
		serveEcho(t, port)
		if !echoes(t, port, ca.ClientConfig(alice)) {
			t.Error("alice was rejected")
		}
		if echoes(t, port, ca.ClientConfig(bob)) {
			t.Error("bob was let in, though revoked")
		}
		revoke(t, ca, armored, alice)
		testkit.Must(t, credentials.Replace(credentials.files))
		if echoes(t, port, ca.ClientConfig(alice)) {
			t.Error("alice was let in, though revoked meanwhile")
		}
		if !echoes(t, port, ca.ClientConfig(bob)) {
			t.Error("bob was rejected although no longer revoked")
		}
		port.Close()
		if !strings.Contains(logged.String(), "is revoked by") {
			t.Errorf("logged %s", logged.String())
		}
	}
}

func TestOneFileMayHoldTheCRLsOfSeveralCAs(t *testing.T) {
	ca, other := testkit.NewCA(t), testkit.NewCA(t)
	alice, bob := ca.Issue("alice"), ca.Issue("bob")
	var both []byte
	for issuer, cert := range map[*testkit.CA]testkit.Cert{ca: alice, other: bob} {
		list := issuer.File("revoked.crl")
		revoke(t, issuer, true, cert)
		text := testkit.Value(os.ReadFile(list))(t)
		both = append(both, text...)
	}
	list := ca.File("both.crl")
	testkit.Must(t, os.WriteFile(list, both, 0o600))
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{TrustedCA: ca.CertFile, CRL: list}, Policy{})}))[0]
	serveEcho(t, port)
	if !echoes(t, port, ca.ClientConfig(ca.Issue("carol"))) {
		t.Error("carol was rejected")
	}
	if echoes(t, port, ca.ClientConfig(alice)) || echoes(t, port, ca.ClientConfig(bob)) {
		t.Error("one was let in, though revoked")
	}
}

func TestCRLDoesNotRejectClientsWithoutCertificates(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Revoke("revoked.crl", ca.Issue("bob"))
	port := openRole(t, secureRole(t, ca, Options{Credentials: credentialsOf(t, ca, Files{CRL: ca.File("revoked.crl")}, Policy{})}))[0]
	serveEcho(t, port)
	if !echoes(t, port, ca.ClientConfig()) {
		t.Error("the client was rejected")
	}
}
