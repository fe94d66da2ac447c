package adminclient

import (
	"os"
	"testing"
	"time"

	"kvd/internal/pki/clientcert"
	"kvd/internal/testkit"
)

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
	c := Client{Call: func(string, string, any, any) error { return nil }}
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
	c := Client{Call: func(string, string, any, any) error { return nil }}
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
	testkit.Must(t, os.WriteFile(programs+"/systemd-creds", []byte("#!/bin/sh\nexec cat\n"), 0o700))
	t.Setenv("PATH", programs+":"+os.Getenv("PATH"))
	var rejections int
	c := Client{Call: func(string, string, any, any) error {
		if rejections--; rejections >= 0 {
			return clientcert.ErrKeyRevoked
		}
		return nil
	}}
	dir := OutputDir(t.TempDir())
	for _, issue := range []func() (*ClientFiles, error){
		func() (*ClientFiles, error) { return c.IssueClient(dir, "ann", time.Hour, false) },
		func() (*ClientFiles, error) { return c.IssueSealedClient(dir, "bob", time.Hour) },
	} {
		first := testkit.Read(t, testkit.Value(issue())(t).Key)
		for _, n := range []int{0, 1} {
			rejections = n
			files := testkit.Value(issue())(t)
			if isNew := testkit.Read(t, files.Key) != first; isNew != (n > 0) || files.KeyReplaced != isNew {
				t.Errorf("after %d rejections, the key is new: %t; %+v", n, isNew, files)
			}
		}
	}
}
