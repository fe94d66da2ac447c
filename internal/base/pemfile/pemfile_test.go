package pemfile

import (
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/base/bounded"
	"kvd/internal/testkit"
)

func file(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file.pem")
	testkit.Must(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func TestFilesLoadAsPeopleSaveThem(t *testing.T) {
	ca := testkit.NewCA(t)
	leaf := ca.Issue("leaf")
	forms := func(parts ...[]byte) map[string]string {
		var plain, marked string
		for _, part := range parts {
			plain += string(part)
			marked += "\ufeff" + string(part)
		}
		all := testkit.SavedForms(t, plain)
		all["concatenated, each with a byte order mark"] = marked
		all["indented"] = "  " + strings.ReplaceAll(plain, "\n", "\n  ")
		all["with a comment in Latin-1"] = "friendlyName: M\xfcller\n" + plain
		all["no final newline"] = strings.TrimSpace(plain)
		return all
	}
	want := Pool([]*x509.Certificate{leaf.X509, ca.X509})
	keys := forms(leaf.KeyPEM)
	for name, text := range forms(leaf.CertPEM, ca.CertPEM) {
		chain := file(t, text)
		if pair, err := ReadKeyPair(chain, file(t, keys[name])); err != nil || len(pair.Certificate) != 2 {
			t.Errorf("%s: the pair has %d certificates: %v", name, len(pair.Certificate), err)
		}
		if certs, err := ReadCertificates(chain); err != nil || !Pool(certs).Equal(want) {
			t.Errorf("%s: got %d certificates: %v", name, len(certs), err)
		}
		if roots, err := ReadRoots(chain); err != nil || !roots.Equal(want) {
			t.Errorf("%s: the roots differ: %v", name, err)
		}
	}
}

func TestOnlyReadRootsSkipsOtherBlocks(t *testing.T) {
	ca := testkit.NewCA(t)
	both := file(t, string(ca.CertPEM)+string(ca.KeyPEM))
	if !testkit.Value(ReadRoots(both))(t).Equal(ca.Pool()) {
		t.Error("the roots differ")
	}
	_, err := ReadCertificates(both)
	testkit.Contains(t, fmt.Sprint(err), both, "block 2", "PRIVATE KEY")

	// etcd ignores the label.
	testkit.Value(ReadCertificates(file(t, strings.ReplaceAll(string(ca.CertPEM), "CERTIFICATE", "X509 CERTIFICATE"))))(t)
}

func TestErrorsNameTheFileAndTheCause(t *testing.T) {
	ca := testkit.NewCA(t)
	der, huge := file(t, string(ca.X509.Raw)), file(t, "")
	testkit.Must(t, os.Truncate(huge, bounded.FileBytes+1))
	for path, cause := range map[string]string{der: "-inform DER", file(t, ""): "no PEM certificate", huge: "64 MiB", der + "x": "no such file"} {
		_, err := ReadCertificates(path)
		testkit.Contains(t, fmt.Sprint(err), path, cause)
		_, err = ReadRoots(path)
		testkit.Contains(t, fmt.Sprint(err), path, cause)
	}
	encrypted := file(t, "\ufeff-----BEGIN ENCRYPTED PRIVATE KEY-----\naGVsbG8=\n-----END ENCRYPTED PRIVATE KEY-----\n")
	for key, cause := range map[string]string{
		encrypted: "is encrypted", ca.Issue("other").KeyFile: "does not match", der: "PEM data in key", huge: "64 MiB",
	} {
		_, err := ReadKeyPair(ca.CertFile, key)
		testkit.Contains(t, fmt.Sprint(err), key, cause)
	}
}
