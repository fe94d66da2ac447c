package systemd

import (
	"context"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

// listenDatagrams returns a socket that stands in for systemd's or journald's.
func listenDatagrams(t *testing.T) (*net.UnixConn, string) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "s")
	conn := testkit.Value(net.ListenUnixgram("unixgram", &net.UnixAddr{Name: path, Net: "unixgram"}))(t)
	t.Cleanup(func() { conn.Close() })
	testkit.Must(t, conn.SetReadDeadline(time.Now().Add(5*time.Minute)))
	return conn, path
}

func receive(t *testing.T, conn *net.UnixConn) string {
	t.Helper()
	buf := make([]byte, 1<<20)
	n := testkit.Value(conn.Read(buf))(t)
	return string(buf[:n])
}

func TestNotifierMessages(t *testing.T) {
	conn, path := listenDatagrams(t)
	t.Setenv("NOTIFY_SOCKET", path)
	n := NewNotifier()
	if !n.Supervised() {
		t.Fatal("the socket was not seen")
	}
	for _, c := range []struct {
		send func() error
		want string
	}{
		{func() error { return n.Ready("serving on two addresses") }, "READY=1\nSTATUS=serving on two addresses"},
		{func() error { return n.Status("one\nREADY=1") }, "STATUS=one READY=1"},
		{func() error { return n.Stopping("handing over") }, "STOPPING=1\nSTATUS=handing over"},
		{func() error { return n.ExtendTimeout(1500 * time.Millisecond) }, "EXTEND_TIMEOUT_USEC=1500000"},
	} {
		testkit.Must(t, c.send())
		if got := receive(t, conn); got != c.want {
			t.Errorf("sent %q, want %q", got, c.want)
		}
	}
}

func TestNotifierReloadingHasTime(t *testing.T) {
	conn, path := listenDatagrams(t)
	t.Setenv("NOTIFY_SOCKET", path)
	testkit.Must(t, NewNotifier().Reloading("reading it again"))
	told, ok := strings.CutPrefix(receive(t, conn), "RELOADING=1\nMONOTONIC_USEC=")
	stamp, status, _ := strings.Cut(told, "\n")
	if status != "STATUS=reading it again" {
		t.Errorf("status %q", status)
	}
	if usec, err := strconv.ParseUint(stamp, 10, 64); !ok || err != nil || usec == 0 {
		t.Errorf("time stamp %q: %v", stamp, err)
	}
}

func TestWithoutSystemd(t *testing.T) {
	for _, name := range []string{"NOTIFY_SOCKET", "WATCHDOG_USEC", "LISTEN_FDS", "JOURNAL_STREAM"} {
		t.Setenv(name, "")
	}
	if err := NewNotifier().Ready("x"); err != nil {
		t.Error(err)
	}
	NewNotifier().FeedWatchdog(t.Context()) // It returns at once.
	if sockets, err := Inherit(); len(sockets) != 0 || err != nil {
		t.Errorf("sockets %v, %v", sockets, err)
	}
	if UnderJournal() {
		t.Error("found a journal")
	}
}

func TestNotifierWithoutListenerFails(t *testing.T) {
	t.Setenv("NOTIFY_SOCKET", filepath.Join(t.TempDir(), "absent"))
	if err := NewNotifier().Ready("x"); err == nil {
		t.Error("no error")
	}
}

func TestWatchdogIsFedThreeTimesPerInterval(t *testing.T) {
	conn, path := listenDatagrams(t)
	t.Setenv("NOTIFY_SOCKET", path)
	t.Setenv("WATCHDOG_USEC", "30000000")
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 35*time.Second)
		defer cancel()
		NewNotifier().FeedWatchdog(ctx)
	})
	testkit.Must(t, NewNotifier().Status("end"))
	for _, want := range []string{"WATCHDOG=1", "WATCHDOG=1", "WATCHDOG=1", "STATUS=end"} {
		if got := receive(t, conn); got != want {
			t.Fatalf("got %q, want %q", got, want)
		}
	}
}

// TestInheritInAChild runs only as the child of the tests below.
func TestInheritInAChild(t *testing.T) {
	if os.Getenv("SD_TEST_CHILD") == "" {
		testkit.SkipExpected(t, "other tests run it in a child process")
	}
	sockets, err := Inherit()
	if err != nil {
		t.Fatalf("child: %v", err)
	}
	if len(sockets[SocketClient]) != 2 || len(sockets[SocketMetrics]) != 1 || len(sockets[SocketPeer]) != 0 {
		t.Fatalf("child: got %v", sockets)
	}
	for _, name := range []string{"LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"} {
		if _, set := os.LookupEnv(name); set {
			t.Errorf("child: %s is still set", name)
		}
	}
	for _, file := range sockets[SocketClient] {
		l, err := net.FileListener(file)
		if err != nil {
			t.Fatalf("child: %v", err)
		}
		l.Close()
	}
	sockets.Close()
	if again, err := Inherit(); len(again) != 0 || err != nil {
		t.Errorf("child: a second time %v, %v", again, err)
	}
}

// runInheritChild runs TestInheritInAChild with three listening sockets of the given
// names, as systemd would start it.
func runInheritChild(t *testing.T, names string) (string, error) {
	t.Helper()
	var files []*os.File
	for range 3 {
		l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
		t.Cleanup(func() { l.Close() })
		file := testkit.Value(l.(*net.TCPListener).File())(t)
		t.Cleanup(func() { file.Close() })
		files = append(files, file)
	}
	// LISTEN_PID must be the child's own PID, which only a shell can set before the exec.
	cmd := exec.Command("/bin/sh", "-c", `LISTEN_PID=$$ exec "$0" -test.run '^TestInheritInAChild$'`, os.Args[0])
	cmd.Env = append(os.Environ(), "SD_TEST_CHILD=1", "LISTEN_FDS=3", "LISTEN_FDNAMES="+names)
	cmd.ExtraFiles = files
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestInheritSocketsByName(t *testing.T) {
	if out, err := runInheritChild(t, "client:metrics:client"); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

func TestInheritRejectsUnknownName(t *testing.T) {
	out, err := runInheritChild(t, "client:kvd.socket:metrics")
	if err == nil {
		t.Fatal("accepted")
	}
	if !strings.Contains(out, `unknown name "kvd.socket"`) || !strings.Contains(out, "FileDescriptorName=") {
		t.Errorf("unhelpful: %s", out)
	}
}

func TestCredentialPath(t *testing.T) {
	env := func(name string) string { return map[string]string{"CREDENTIALS_DIRECTORY": "/run/c"}[name] }
	for path, want := range map[string]string{
		"credential:key.pem": "/run/c/key.pem",
		"/etc/key.pem":       "/etc/key.pem",
		"":                   "",
	} {
		if got, err := CredentialPath(path, env); got != want || err != nil {
			t.Errorf("%q: %q, %v", path, got, err)
		}
	}
	for _, path := range []string{"credential:", "credential:..", "credential:a/b"} {
		if got, err := CredentialPath(path, env); err == nil {
			t.Errorf("%q resolved to %q", path, got)
		}
	}
	if _, err := CredentialPath("credential:key.pem", func(string) string { return "" }); err == nil {
		t.Error("resolved without a directory")
	}
}

func TestDirectoryIsSelectedByName(t *testing.T) {
	for _, c := range []struct{ states, runtimes, state, runtime string }{
		{"/s/a:/s/b", "", "/s/a", ""},
		{"/s/backups:/s/kvd:/s/kvd-rejoin", "/run/aws:/run/kvd", "/s/kvd", "/run/kvd"},
		{"/s/backups/kvd:/s/kvd:/s/kvd-rejoin", "/run/aws/kvd:/run/kvd", "/s/kvd", "/run/kvd"},
		{"/s/kvd:/s/kvd-rejoin/east:/s/kvd/a:/s/kvd/east", "/run/kvd:/run/kvd-east", "/s/kvd/east", "/run/kvd-east"},
		{"/s/kvd-rejoin:/s/store", "/run/store", "/s/store", "/run/store"},
	} {
		env := func(name string) string {
			return map[Directory]string{State: c.states, Runtime: c.runtimes}[Directory(name)]
		}
		if state, runtime := State.Path(env), Runtime.Path(env); state != c.state || runtime != c.runtime {
			t.Errorf("%s and %s: got %q and %q", c.states, c.runtimes, state, runtime)
		}
	}
}
