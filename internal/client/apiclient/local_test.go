package apiclient

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit/nettest"
)

func TestLocalSocketReplacesTheDefaultEndpointOfItsMember(t *testing.T) {
	dir := t.TempDir()
	endpoint, _ := nettest.Greeter(t, "tcp", "127.0.0.1:0", "port")
	s := Transport{Local: LocalMember{Endpoint: endpoint, Dir: dir}, UseLocal: true}
	answers := func(when, want string) {
		t.Helper()
		conn, err := s.DialContext(t.Context(), "tcp", endpoint)
		if err != nil {
			t.Fatalf("%s: %v", when, err)
		}
		defer conn.Close()
		if word, err := io.ReadAll(conn); err != nil || string(word) != want {
			t.Errorf("%s it is %q that answers, want %q, %v", when, word, want, err)
		}
	}
	answers("without a socket", "port")
	_, endSocket := nettest.Greeter(t, "unix", filepath.Join(dir, SocketName), "socket")
	answers("while somebody else has the port", "port")
	_, endSame := nettest.Greeter(t, "unix", filepath.Join(dir, endpoint), "same")
	answers("where the member has the port", "same")
	s.UseLocal = false
	answers("for who means the port", "port")
	s.UseLocal = true
	endSame()
	endpoint = nettest.ClosedPort(t)
	s.Local.Endpoint = endpoint
	answers("where nobody has the port", "socket")
	endSocket()
	if conn, err := s.DialContext(t.Context(), "tcp", endpoint); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("where nobody is, %v answers, %v", conn, err)
	}
}

func TestDefaultEndpointWorksWithoutIPv4(t *testing.T) {
	var l net.Listener
	var dialled error
	dir := t.TempDir()
	if err := nettest.OnOwnThread(func() (err error) {
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return err
		}
		if out, err := exec.CommandContext(t.Context(), "sh", "-c", "ip link set lo up && ip address del 127.0.0.1/8 dev lo").CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		if l, err = net.Listen("tcp", "[::1]:0"); err != nil {
			return err
		}
		defer l.Close()
		endpoint := fmt.Sprint("127.0.0.1:", l.Addr().(*net.TCPAddr).Port)
		s := Transport{Local: LocalMember{Endpoint: endpoint, Dir: dir}, UseLocal: true}
		var conn net.Conn
		if conn, dialled = s.DialContext(t.Context(), "tcp", endpoint); dialled == nil {
			conn.Close()
		}
		return nil
	}); err != nil {
		t.Skip("no network namespace with IPv6 alone can be made here:", err)
	}
	if dialled != nil {
		t.Error(dialled)
	}
}
