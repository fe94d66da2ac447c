package listen

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

// socketDir returns a directory with a short path. If TMPDIR is long, a socket path that included
// the test's name would exceed the length limit.
func socketDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "kvd-") //nolint:usetesting // TempDir's path includes the test's name
	testkit.Must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

func TestLocalSocketIdentifiesUnixUsers(t *testing.T) {
	path := filepath.Join(socketDir(t), "s")
	port, err := OpenLocal(t.Context(), Local{
		Path: path, Identify: func(user uint32) string { return fmt.Sprint("user ", user) }, MaxConnections: 2,
	})
	testkit.Must(t, err)
	if info, err := os.Stat(path); err != nil || info.Mode() != os.ModeSocket|localMode {
		t.Errorf("the socket is %v, %v", info.Mode(), err)
	}
	testkit.Must(t, port.Alias("127.0.0.1:1"))
	if err := port.Alias("127.0.0.1:1"); err != nil { // The alias already exists, as after a process was killed.
		t.Error(err)
	}
	split := NewSplit(port)
	done := make(chan error, 1)
	go func() { done <- split.Run(t.Context()) }()
	for _, at := range []string{path, filepath.Join(filepath.Dir(path), "127.0.0.1:1")} {
		conn := dialAt(t, "unix", at)
		testkit.Value(conn.Write([]byte(preface)))(t)
		served := testkit.Value(split.GRPC.Accept())(t)
		if got, want := LocalUser(served), fmt.Sprint("user ", os.Getuid()); got != want {
			t.Errorf("at %s the client is %q, want %q", at, got, want)
		}
		if got, want := served.RemoteAddr().String(), fmt.Sprintf("uid=%d,pid=%d", os.Getuid(), os.Getpid()); got != want {
			t.Errorf("its address is %q, want %q", got, want)
		}
		if _, secure := ConnectionState(served); secure {
			t.Error("it has a certificate")
		}
		served.Close()
	}
	split.GRPC.Close()
	if err := <-done; err != nil {
		t.Error(err)
	}
	if left, err := os.ReadDir(filepath.Dir(path)); err != nil || len(left) > 0 {
		t.Errorf("%v stays, %v", left, err)
	}
}

func TestOtherSocketsIdentifyNoUser(t *testing.T) {
	port := openRole(t, clientRole(t, "unix://"+filepath.Join(t.TempDir(), "s")))[0]
	dialAt(t, "unix", port.Addr().String())
	served := testkit.Value(port.Accept())(t)
	defer served.Close()
	if got := LocalUser(served); got != "" {
		t.Errorf("the client is %q", got)
	}
	if err := port.Alias("x"); err == nil {
		t.Error("it has a second name")
	}
}
