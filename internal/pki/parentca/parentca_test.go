package parentca

import (
	"bytes"
	"crypto"
	"crypto/fips140"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// issuer is a test CA.
type issuer struct{ *testkit.CA }

// issue creates a CA that is signed by another CA, or a root CA if by is nil.
func issue(t *testing.T, name string, by *issuer, edits ...testkit.CertOption) *issuer {
	if by == nil {
		return &issuer{testkit.NewCA(t, append(edits, testkit.CommonName(name))...)}
	}
	return &issuer{by.Intermediate(name, edits...)}
}

func (i *issuer) text() string { return string(i.CertPEM) }

func (i *issuer) keyText(t *testing.T) string {
	der := testkit.Value(x509.MarshalECPrivateKey(i.Key))(t)
	return "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n" + string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: der}))
}

// file writes text to a temporary file and returns its path. It returns "" if text is empty.
func file(t *testing.T, text string) string {
	t.Helper()
	if text == "" {
		return ""
	}
	path := filepath.Join(t.TempDir(), "f")
	testkit.Must(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func TestReadAcceptsCommonFileEncodings(t *testing.T) {
	root := issue(t, "Root", nil)
	below := issue(t, "Issuing", root)
	pkcs8 := testkit.Value(x509.MarshalPKCS8PrivateKey(below.Key))(t)
	plain := below.text() + root.text()
	for what, certs := range map[string]string{
		"as it is": plain, "the root first": root.text() + below.text(), "with a mark": "\ufeff" + plain,
		"from Windows": strings.ReplaceAll(plain, "\n", "\r\n"), "with words": "Dear colleague,\n" + below.text() + "and\n" + root.text() + "Regards",
		"in UTF-16": testkit.SavedForms(t, plain)["UTF-16LE"],
		"indented":  "  " + strings.ReplaceAll(plain, "\n", "\n  "), "in DER": string(below.X509.Raw) + string(root.X509.Raw),
	} {
		for _, key := range []string{below.keyText(t), string(pkcs8), testkit.SavedForms(t, below.keyText(t))["UTF-16BE"]} {
			if a, err := Read(file(t, certs), file(t, key), time.Now()); err != nil || a.Name() != "Root" {
				t.Errorf("%s: %v", what, err)
			}
		}
	}
}

func TestReadRejectsCAThatCannotSign(t *testing.T) {
	root := issue(t, "Root", nil)
	narrow := issue(t, "Narrow", root, func(f *x509.Certificate) { f.MaxPathLenZero = true })
	old := issue(t, "Old", root, func(f *x509.Certificate) { f.NotAfter = time.Now().Add(-time.Minute) })
	host := issue(t, "host", root, func(f *x509.Certificate) { f.IsCA, f.KeyUsage = false, x509.KeyUsageDigitalSignature })
	const encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\naGVsbG8=\n-----END ENCRYPTED PRIVATE KEY-----\n"
	const older = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\naGVsbG8=\n-----END RSA PRIVATE KEY-----\n"
	for _, c := range []struct {
		cert, key string
		want      []string
	}{
		{host.text() + root.text(), host.keyText(t), []string{`"CN=host" is not a CA`}},
		{old.text(), old.keyText(t), []string{`the certificate of "CN=Root", which signed "CN=Old", is missing`, `"CN=Old" is valid from`}},
		{narrow.text() + root.text(), narrow.keyText(t), []string{`"CN=Narrow" does not allow another CA below it (path length 0)`}},
		{root.text(), old.keyText(t), []string{"matches no certificate in"}},
		{root.text(), encrypted, []string{"is encrypted; decrypt it"}},
		{"hello", older, []string{"contains no PEM or DER certificate", "is encrypted"}},
		{root.text(), "hello", []string{"contains no readable PEM or DER private key"}},
	} {
		_, err := Read(file(t, c.cert), file(t, c.key), time.Now())
		for _, want := range c.want {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("want %q, got %v", want, err)
			}
		}
	}
	if _, err := Read("/nowhere/a", "/nowhere/b", time.Now()); err == nil || !strings.Contains(err.Error(), "/nowhere/a") || !strings.Contains(err.Error(), "/nowhere/b") {
		t.Errorf("files that are not there: %v", err)
	}
}

func TestRenewedCACertificateSupersedesTheOldOne(t *testing.T) {
	old := issue(t, "Root", nil, func(f *x509.Certificate) { f.NotAfter = time.Now().Add(-time.Minute) })
	template := *old.X509
	template.NotAfter = time.Now().Add(time.Hour)
	cert, text := old.Sign(&template, old.Key.Public())
	renewed := string(text)
	for _, certs := range []string{old.text() + renewed, renewed + old.text(), renewed + renewed} {
		for _, key := range []string{"", old.keyText(t)} {
			if a, err := Read(file(t, certs), file(t, key), time.Now()); err != nil || !a.signer().Equal(cert) {
				t.Errorf("with a key: %t: %v", key != "", err)
			}
		}
	}
}

// fakeSigner is the member that holds a cluster's CA key.
type fakeSigner struct {
	t      *testing.T
	key    crypto.Signer
	signed []byte
	said   bytes.Buffer
}

func newFakeSigner(t *testing.T) *fakeSigner {
	t.Helper()
	return &fakeSigner{t: t, key: issue(t, "kvd clients", nil).Key}
}

func (s *fakeSigner) serve(method string, request, response any) error {
	if method == http.MethodPut {
		s.signed = request.(State).Signed
		return nil
	}
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: "kvd clients"}}, s.key)
	*response.(*State) = State{Request: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE REQUEST", Bytes: der}), Signed: s.signed}
	return err
}

func (s *fakeSigner) member() Member {
	return Member{Call: s.serve, Printf: func(format string, args ...any) error {
		fmt.Fprintf(&s.said, format+"\n", args...)
		return nil
	}}
}

// checkChainTo checks that the signed chain leads from the signer's key to the given root.
func (s *fakeSigner) checkChainTo(to *issuer) error {
	certs, err := ReadCertificates(file(s.t, string(s.signed)+"\n"))
	if err != nil {
		return err
	}
	if !sameKey(certs[0].PublicKey, s.key.Public()) || !certs[len(certs)-1].Equal(to.X509) {
		return errors.New("it leads elsewhere")
	}
	for i, cert := range certs[1:] {
		if err := certs[i].CheckSignatureFrom(cert); err != nil {
			return err
		}
	}
	return nil
}

func TestCertifySignsImmediatelyWithKey(t *testing.T) {
	root := issue(t, "Root", nil)
	below, h := issue(t, "Issuing", root), newFakeSigner(t)
	a := testkit.Value(Read(file(t, root.text()+below.text()), file(t, below.keyText(t)), time.Now()))(t)
	testkit.Must(t, a.Certify(h.member(), true))
	testkit.Must(t, h.checkChainTo(root))
	before := h.signed
	testkit.Must(t, a.Certify(h.member(), true))
	if !bytes.Equal(before, h.signed) {
		t.Error("what is signed is signed again")
	}
}

func TestCertifySupportsOfflineSigning(t *testing.T) {
	root, h := issue(t, "Root", nil), newFakeSigner(t)
	path := file(t, root.text())
	signed := filepath.Join(filepath.Dir(path), signedFile)
	run := func(want string) {
		t.Helper()
		h.said.Reset()
		a := testkit.Value(Read(path, "", time.Now()))(t)
		testkit.Must(t, a.Certify(h.member(), false))
		if !strings.Contains(h.said.String(), want) {
			t.Errorf("want %q in\n%s", want, h.said.String())
		}
	}
	run("openssl x509 -req -in kvd-clients.csr -CA f -CAkey KEY")
	testkit.Must(t, os.WriteFile(signed, []byte(issue(t, "kvd clients", root).text()), 0o600))
	run("is for a different key")
	text := testkit.Value(os.ReadFile(filepath.Join(filepath.Dir(path), requestFile)))(t)
	block, _ := pem.Decode(text)
	request := testkit.Value(x509.ParseCertificateRequest(block.Bytes))(t)
	made := testkit.Value((&CA{certs: []*x509.Certificate{root.X509}, key: root.Key}).sign(request, time.Now()))(t)
	testkit.Must(t, os.WriteFile(signed, made.Raw, 0o600)) // in DER
	run(`Clients that trust "Root" now accept the members`)
	testkit.Must(t, h.checkChainTo(root))

	requestPath := filepath.Join(filepath.Dir(path), requestFile)
	testkit.Must(t, os.Remove(requestPath))
	run("was NOT renewed")
	testkit.Value(os.Stat(requestPath))(t)
	template := *made
	template.NotAfter = made.NotAfter.Add(time.Hour)
	renewed, renewedText := root.Sign(&template, made.PublicKey)
	testkit.Must(t, os.WriteFile(signed, append(made.Raw, renewed.Raw...), 0o600))
	run("now accept the members")
	if !bytes.HasPrefix(h.signed, renewedText) {
		t.Error("the appended certificate is ignored")
	}
}

func TestRootWithUnknownSignatureAlgorithmIsRecognized(t *testing.T) {
	root := testkit.NewCA(t).X509
	root.SignatureAlgorithm = x509.UnknownSignatureAlgorithm // as for RSA-PSS with the maximal salt
	if !IsRoot(root) {
		t.Error("the root is not recognized as self-signed")
	}
}

func TestSHA1RootIsRecognizedInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		var root *testkit.CA
		fips140.WithoutEnforcement(func() {
			root = testkit.NewCA(t, func(c *x509.Certificate) { c.SignatureAlgorithm = x509.ECDSAWithSHA1 })
		})
		if !IsRoot(root.X509) {
			t.Error("the root is not recognized as self-signed")
		}
	})
}
