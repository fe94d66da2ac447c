package adminclient

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"os"
	"testing"
	"time"

	"kvd/internal/pki/clientcert"
	"kvd/internal/testkit"
)

// signer certifies any key, like a member that has no record of a revocation.
type signer struct {
	t          *testing.T
	name       string
	serial     *big.Int // nil for one that names the key
	notAfter   time.Time
	rejections int // how many further requests fail with ErrKeyRevoked
}

func newSigner(t *testing.T) *signer {
	return &signer{t: t, name: "kvd clients 2027-01-05", notAfter: time.Now().Add(time.Hour)}
}

func (s *signer) client() Client {
	return Client{Call: func(_, _ string, request, response any) error {
		s.rejections--
		if s.rejections >= 0 {
			return clientcert.ErrKeyRevoked
		}
		csr := testkit.Value(x509.ParseCertificateRequest(request.(map[string]any)["request"].([]byte)))(s.t)
		template := &x509.Certificate{SerialNumber: s.serial, NotAfter: s.notAfter}
		if s.serial == nil {
			template.SerialNumber = clientcert.NewSerial(clientcert.IdentifyKey(csr.RawSubjectPublicKeyInfo), false).Number()
		}
		ca := &x509.Certificate{Subject: pkix.Name{CommonName: s.name}}
		caKey := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
		der, err := x509.CreateCertificate(rand.Reader, template, ca, csr.PublicKey, caKey)
		response.(*ClientCertificate).Certificate = pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
		return err
	}}
}

func TestKeyIsWrittenThroughSymlinkAndStaysPrivate(t *testing.T) {
	dir := OutputDir(t.TempDir())
	testkit.Must(t, os.Symlink("kept", dir.Path("ann.key")))
	testkit.Must(t, dir.write("ann.key", []byte("key")))
	if info, err := os.Lstat(dir.Path("kept")); err != nil || info.Mode() != 0o600 || info.Size() == 0 {
		t.Errorf("behind the link: %v, %v", info, err)
	}
}

func TestRenewalKeepsFileModesAndReplacesEmptyKey(t *testing.T) {
	dir := OutputDir(t.TempDir())
	c := newSigner(t).client()
	files := testkit.Value(c.IssueClient(dir, "ann", time.Hour, false))(t)
	paths := []string{files.Cert, files.Key, files.CA}
	for _, path := range paths {
		testkit.Must(t, os.Chmod(path, 0o640))
	}
	testkit.Must(t, os.Truncate(files.Key, 0))
	testkit.Value(c.IssueClient(dir, "ann", time.Hour, false))(t)
	for _, path := range paths {
		if info := testkit.Value(os.Stat(path))(t); info.Mode() != 0o640 || path == files.Key && info.Size() == 0 {
			t.Errorf("%s has the mode %v and %d bytes", path, info.Mode(), info.Size())
		}
	}
}

func TestRenewalKeepsAKeyInUTF16(t *testing.T) {
	dir := OutputDir(t.TempDir())
	c := newSigner(t).client()
	files := testkit.Value(c.IssueClient(dir, "ann", time.Hour, false))(t)
	testkit.SaveAsUTF16(t, files.Key)
	before := testkit.Read(t, files.Key)
	testkit.Value(c.IssueClient(dir, "ann", time.Hour, false))(t)
	if testkit.Read(t, files.Key) != before {
		t.Error("the key has changed")
	}
}

func TestANewClientVoidsOnlyAnApprovalFromThePrompt(t *testing.T) {
	shown := RotationPlan{State: Rotation{Step: "replacing"}}
	current := RotationPlan{State: shown.State, CutOff: Dependents{Clients: []Use{{User: "job"}}}}
	for _, yes := range []bool{false, true} {
		if covers := (RotateOptions{AnyClient: yes}).covers(shown, current); covers != yes {
			t.Errorf("--yes %t: covers %t", yes, covers)
		}
	}
}

func TestKeyIsKeptUnlessItIsRevoked(t *testing.T) {
	programs := t.TempDir()
	testkit.WriteProgram(t, programs+"/systemd-creds", "#!/bin/sh\nexec cat\n")
	t.Setenv("PATH", programs+":"+os.Getenv("PATH"))
	s := newSigner(t)
	c := s.client()
	dir := OutputDir(t.TempDir())
	for _, issue := range []func() (*ClientFiles, error){
		func() (*ClientFiles, error) { return c.IssueClient(dir, "ann", time.Hour, false) },
		func() (*ClientFiles, error) { return c.IssueSealedClient(dir, "bob", time.Hour) },
	} {
		first := testkit.Read(t, testkit.Value(issue())(t).Key)
		for _, n := range []int{0, 1} {
			s.rejections = n
			files := testkit.Value(issue())(t)
			if isNew := testkit.Read(t, files.Key) != first; isNew != (n > 0) || files.KeyReplaced != isNew {
				t.Errorf("after %d rejections, the key is new: %t; %+v", n, isNew, files)
			}
		}
	}
}

func TestKeyIsReplacedIfTheSignerCannotKnowOfItsRevocation(t *testing.T) {
	for name, c := range map[string]struct {
		prepare    func(first *signer)
		isReplaced bool
	}{
		"a valid certificate":       {func(*signer) {}, false},
		"an expired certificate":    {func(s *signer) { s.notAfter = time.Now().Add(-time.Hour) }, true},
		"a random serial number":    {func(s *signer) { s.serial = big.NewInt(7) }, true},
		"another key's certificate": {func(s *signer) { s.serial = clientcert.NewSerial(clientcert.IdentifyKey(nil), false).Number() }, true},
		"an external CA":            {func(s *signer) { s.name, s.serial = "company", big.NewInt(7) }, false},
	} {
		t.Run(name, func(t *testing.T) {
			dir, first := OutputDir(t.TempDir()), newSigner(t)
			c.prepare(first)
			before := testkit.Read(t, testkit.Value(first.client().IssueClient(dir, "ann", time.Hour, false))(t).Key)
			files := testkit.Value(newSigner(t).client().IssueClient(dir, "ann", time.Hour, false))(t)
			if isNew := testkit.Read(t, files.Key) != before; isNew != c.isReplaced || files.KeyReplaced != isNew {
				t.Errorf("the key is new: %t; %+v", isNew, files)
			}
		})
	}
}

func TestKeyWithoutACertificateIsNeitherCertifiedNorOverwritten(t *testing.T) {
	dir, c := OutputDir(t.TempDir()), newSigner(t).client()
	files := testkit.Value(c.IssueClient(dir, "ann", time.Hour, false))(t)
	before := testkit.Read(t, files.Key)
	testkit.Must(t, os.Remove(files.Cert))
	_, err := c.IssueClient(dir, "ann", time.Hour, false)
	testkit.Contains(t, fmt.Sprint(err), "move the key away")
	if testkit.Read(t, files.Key) != before || dir.has("ann.crt") {
		t.Error("the files have changed")
	}
	testkit.Must(t, os.Rename(files.Key, files.Key+".old"))
	testkit.Value(c.IssueClient(dir, "ann", time.Hour, false))(t)
}

func TestInterruptedFirstIssueCanBeRepeated(t *testing.T) {
	for _, unwritable := range []string{"ann.crt", "ca.crt", "ann.key"} {
		dir, c := OutputDir(t.TempDir()), newSigner(t).client()
		testkit.Must(t, os.Symlink("missing/file", dir.Path(unwritable)))
		if _, err := c.IssueClient(dir, "ann", time.Hour, false); err == nil {
			t.Fatalf("%s was written", unwritable)
		}
		testkit.Must(t, os.Remove(dir.Path(unwritable)))
		if files := testkit.Value(c.IssueClient(dir, "ann", time.Hour, false))(t); files.KeyReplaced {
			t.Errorf("after a failure to write %s, a key is reported as replaced", unwritable)
		}
	}
}
