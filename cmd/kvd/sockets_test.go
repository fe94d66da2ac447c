package main

import (
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// socket opens a listener and returns its file, which a child process can inherit, and its address.
func socket(t testing.TB) (*os.File, string) {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer l.Close()
	file := testkit.Value(l.(*net.TCPListener).File())(t)
	t.Cleanup(func() { file.Close() })
	return file, l.Addr().String()
}

// withSockets returns a command that inherits sockets with the given names. It runs through a shell
// because LISTEN_PID must contain the process's own ID.
func withSockets(t testing.TB, names string, files []*os.File, args ...string) *exec.Cmd {
	t.Helper()
	cmd := command(t, []string{"LISTEN_FDS=" + strconv.Itoa(len(files)), "LISTEN_FDNAMES=" + names}, args...)
	cmd.ExtraFiles = files
	return inShell(cmd, `LISTEN_PID=$$ exec "$@"`)
}

func TestInheritedSocketsReplaceConfiguredListeners(t *testing.T) {
	for _, named := range []bool{false, true} { // whether the options also name the addresses
		client, clientAt := socket(t)
		metrics, metricsAt := socket(t)
		args := []string{"--config-file=/dev/null", "--name=n1", "--data-dir=" + t.TempDir(), "--listen-peer-urls=http://127.0.0.1:0", "--initial-advertise-peer-urls=http://127.0.0.1:2"}
		if named {
			args = append(args, "--listen-client-urls=http://"+clientAt, "--advertise-client-urls=http://"+clientAt, "--listen-metrics-urls=http://"+metricsAt)
		}
		p := launch(t, withSockets(t, "client:metrics", []*os.File{client, metrics}, args...))
		if got := p.client(t); got != clientAt {
			t.Errorf("clients at %s, want the inherited %s", got, clientAt)
		}
		testkit.Value(dial(t, clientAt).Put(boundedContext(t), "k", "v"))(t)
		testkit.Contains(t, p.awaitLine(t, "now serving peer/client/metrics"), "listen-metrics-urls=[http://"+metricsAt+"]")
		for page, want := range map[string]string{"/readyz": "HTTP/1.0 200", "/metrics": "etcd_server_has_leader 1"} {
			conn := testkit.Value(net.Dial("tcp", metricsAt))(t)
			defer conn.Close()
			testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
			testkit.Value(fmt.Fprintf(conn, "GET %s HTTP/1.0\r\n\r\n", page))(t)
			testkit.Contains(t, string(testkit.Value(io.ReadAll(conn))(t)), want)
		}
		p.stop(t)
	}
}

// systemd holds the socket while the member restarts.
func TestARequestThatWasAbandonedAtAnInheritedSocketNeverTakesEffect(t *testing.T) {
	client, at := socket(t)
	send := func(key string) net.Conn {
		conn := testkit.Value(net.Dial("tcp", at))(t)
		body := fmt.Sprintf(`{"key":%q}`, base64.StdEncoding.EncodeToString([]byte(key)))
		testkit.Value(fmt.Fprintf(conn, "POST /v3/kv/put HTTP/1.0\r\nContent-Length: %d\r\n\r\n%s", len(body), body))(t)
		return conn
	}
	var halfClosed []net.Conn
	for range 50 {
		send("abandoned").Close()
		conn := send("abandoned")
		defer conn.Close()
		testkit.Must(t, conn.(*net.TCPConn).CloseWrite())
		halfClosed = append(halfClosed, conn)
	}
	waiting := send("waiting")
	defer waiting.Close()
	p := launch(t, withSockets(t, "client", []*os.File{client}, "--config-file=/dev/null", "--name=n1", "--data-dir="+t.TempDir(),
		"--listen-peer-urls=http://127.0.0.1:0", "--initial-advertise-peer-urls=http://127.0.0.1:2"))
	responseOf := func(conn net.Conn) string {
		testkit.Must(t, conn.SetDeadline(time.Now().Add(testkit.Timeout)))
		return string(testkit.Value(io.ReadAll(conn))(t))
	}
	testkit.Contains(t, responseOf(waiting), "200 OK")
	for _, conn := range halfClosed {
		testkit.Contains(t, responseOf(conn), "the client closed the connection before the server accepted it")
	}
	if got := testkit.Value(dial(t, at).Get(boundedContext(t), "abandoned"))(t); len(got.Kvs) > 0 {
		t.Errorf("%d abandoned puts have taken effect", got.Kvs[0].Version)
	}
	p.stop(t)
}

func TestMismatchedSocketsAreConfigurationError(t *testing.T) {
	for _, c := range []struct {
		names string
		args  []string
		parts []string
	}{
		{"client", []string{"--listen-client-urls=http://127.0.0.1:1", "--advertise-client-urls=http://127.0.0.1:1"}, []string{"ListenStream=", "listen-client-urls"}},
		{"clients", nil, []string{`"clients"`, "FileDescriptorName="}},
	} {
		file, at := socket(t)
		dir := filepath.Join(t.TempDir(), "data")
		p := launch(t, withSockets(t, c.names, []*os.File{file}, append([]string{"--config-file=/dev/null", "--data-dir=" + dir, "--listen-peer-urls=http://127.0.0.1:0"}, c.args...)...))
		if output := p.wantStatus(t, 78, c.parts...); c.names == "client" {
			testkit.Contains(t, output, at)
		}
		if _, err := os.Stat(dir); err == nil {
			t.Error("something was written")
		}
	}
}
