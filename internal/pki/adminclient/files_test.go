package adminclient

import (
	"os"
	"testing"
	"time"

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

func TestAnyListedClientCausesAQuestionOnlyAtATerminal(t *testing.T) {
	f := rotationFacts{state: Rotation{Step: "replacing"}, cutOff: Dependents{Clients: []Use{{User: "job", Idle: time.Second}}}}
	for _, interactive := range []bool{false, true} {
		if asks := (RotateOptions{Force: true, Interactive: interactive}).decide(f).Ask; asks != interactive {
			t.Errorf("interactive %t: asks %t", interactive, asks)
		}
	}
}
