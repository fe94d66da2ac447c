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
	expect := func(when, want string) {
		t.Helper()
		conn, err := s.DialContext(t.Context(), "tcp", endpoint)
		if err != nil {
			t.Fatalf("%s: %v", when, err)
		}
		defer conn.Close()
		if word, err := io.ReadAll(conn); err != nil || string(word) != want {
			t.Errorf("%s: %q responds, want %q: %v", when, word, want, err)
		}
	}
	expect("without a socket", "port")
	_, endSocket := nettest.Greeter(t, "unix", filepath.Join(dir, SocketName), "socket")
	expect("while another server has the port", "port")
	_, endSame := nettest.Greeter(t, "unix", filepath.Join(dir, endpoint), "same")
	expect("while the member has the port", "same")
	s.UseLocal = false
	expect("without UseLocal", "port")
	s.UseLocal = true
	endSame()
	endpoint = nettest.ClosedPort(t)
	s.Local.Endpoint = endpoint
	expect("while the port is closed", "socket")
	endSocket()
	if conn, err := s.DialContext(t.Context(), "tcp", endpoint); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("without a listener, the dial returns %v, %v", conn, err)
	}
}

func TestDefaultEndpointWorksWithoutIPv4(t *testing.T) {
	var l net.Listener
	var dialErr error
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
		if conn, dialErr = s.DialContext(t.Context(), "tcp", endpoint); dialErr == nil {
			conn.Close()
		}
		return nil
	}); err != nil {
		t.Skip("no network namespace with IPv6 alone can be made here:", err)
	}
	if dialErr != nil {
		t.Error(dialErr)
	}
}
