package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// answering listens and says a word to everybody who connects, until end is called.
func answering(t *testing.T, network, address, word string) (at string, end func()) {
	t.Helper()
	l := testkit.Value(net.Listen(network, address))(t)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			io.WriteString(conn, word)
			conn.Close()
		}
	}()
	end = sync.OnceFunc(func() { l.Close(); <-done })
	t.Cleanup(end)
	return l.Addr().String(), end
}

// refusing returns an address at which connections are refused: the port is taken, and
// nobody listens.
func refusing(t *testing.T) string {
	t.Helper()
	fd := testkit.Value(unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0))(t)
	t.Cleanup(func() { unix.Close(fd) })
	testkit.Must(t, unix.Bind(fd, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	at := testkit.Value(unix.Getsockname(fd))(t)
	return fmt.Sprint("127.0.0.1:", at.(*unix.SockaddrInet4).Port)
}

func TestTheSocketStandsForTheDefaultEndpointOfItsMember(t *testing.T) {
	dir := t.TempDir()
	endpoint, _ := answering(t, "tcp", "127.0.0.1:0", "port")
	s := &session{program: &program{member: localMember{endpoint: endpoint, dir: dir}}, local: true}
	answers := func(when, want string) {
		t.Helper()
		conn, err := s.dialNetwork(t.Context(), "tcp", endpoint)
		if err != nil {
			t.Fatalf("%s: %v", when, err)
		}
		defer conn.Close()
		if word, err := io.ReadAll(conn); err != nil || string(word) != want {
			t.Errorf("%s it is %q that answers, want %q, %v", when, word, want, err)
		}
	}
	answers("without a socket", "port")
	_, endSocket := answering(t, "unix", filepath.Join(dir, localSocket), "socket")
	answers("while somebody else has the port", "port")
	_, endSame := answering(t, "unix", filepath.Join(dir, endpoint), "same")
	answers("where the member has the port", "same")
	s.local = false
	answers("for who means the port", "port")
	s.local = true
	endSame()
	endpoint = refusing(t)
	s.member.endpoint = endpoint
	answers("where nobody has the port", "socket")
	endSocket()
	if conn, err := s.dialNetwork(t.Context(), "tcp", endpoint); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("where nobody is, %v answers, %v", conn, err)
	}
}

func TestEndpointAndTLSFlagsTurnOffTheLocalSocket(t *testing.T) {
	for _, c := range []struct {
		args, environ []string
		want          bool
	}{
		{want: true},
		{args: []string{"--user=ann:pw", "-w", "json"}, want: true},
		{args: []string{"--endpoints=127.0.0.1:2379"}},
		{args: []string{"--cacert=ca.crt"}},
		{args: []string{"--insecure-transport=false"}},
		{environ: []string{"ETCDCTL_ENDPOINTS=127.0.0.1:2379"}},
		{environ: []string{"KVCTL_CERT=x"}},
	} {
		root := newRootCommand(&program{}, "")
		cmd := &cobra.Command{Use: "x", Run: func(cmd *cobra.Command, _ []string) {
			if _, err := fromEnvironment(cmd.InheritedFlags(), c.environ); err != nil {
				t.Fatal(err)
			}
			if got := wantsLocalMember(cmd.InheritedFlags()); got != c.want {
				t.Errorf("%v %v: %t", c.args, c.environ, got)
			}
		}}
		root.AddCommand(cmd)
		root.SetArgs(append([]string{"x"}, c.args...))
		testkit.Must(t, root.Execute())
	}
}

// onOwnThread runs f on a thread that ends with it, so that f may change what the thread is allowed and sees.
func onOwnThread(f func() error) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread()
		done <- f()
	}()
	return <-done
}

func TestADeniedLocalSocketHasAHint(t *testing.T) {
	dir, endpoint := t.TempDir(), refusing(t)
	answering(t, "unix", filepath.Join(dir, localSocket), "socket")
	testkit.Must(t, os.Chmod(filepath.Join(dir, localSocket), 0))
	s := &session{program: &program{member: localMember{endpoint: endpoint, dir: dir}}, local: true, last: &lastWarning{}, spec: &clientv3.ConfigSpec{}}
	err := onOwnThread(func() error {
		_ = unix.Setfsuid(4711) // root may open anything; for others this changes nothing
		_, err := s.dialNetwork(t.Context(), "tcp", endpoint)
		return err
	})
	if err == nil {
		t.Fatal("it is opened")
	}
	direct := s.hint(err)
	s.last.record(err) // as the client library tells it
	for _, hint := range []string{direct, s.hint(context.DeadlineExceeded)} {
		if !strings.Contains(hint, filepath.Join(dir, localSocket)+"): run this with sudo") {
			t.Errorf("%v: %q", err, hint)
		}
	}
}

func TestTheDefaultEndpointIsFoundOnAHostWithoutIPv4(t *testing.T) {
	var l net.Listener
	var dialled error
	dir := t.TempDir()
	if err := onOwnThread(func() (err error) {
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
		s := &session{program: &program{member: localMember{endpoint: endpoint, dir: dir}}, local: true}
		var conn net.Conn
		if conn, dialled = s.dialNetwork(t.Context(), "tcp", endpoint); dialled == nil {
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

func TestASystemUserWithoutANameGetsAHintAtSystemUsers(t *testing.T) {
	dir := t.TempDir()
	endpoint, _ := answering(t, "tcp", "127.0.0.1:0", "port")
	s := &session{program: &program{member: localMember{endpoint: endpoint, dir: dir}}, local: true, last: &lastWarning{}, spec: &clientv3.ConfigSpec{}}
	want := fmt.Sprintf("system user %d, whom its system-users does not name: run this with sudo, or give --user", os.Geteuid())
	if hint := s.hint(rpctypes.ErrUserEmpty); strings.Contains(hint, want) {
		t.Errorf("by the port: %q", hint)
	}
	answering(t, "unix", filepath.Join(dir, endpoint), "socket")
	if hint := s.hint(rpctypes.ErrUserEmpty); !strings.Contains(hint, want) {
		t.Errorf("by the socket: %q", hint)
	}
}
