package listen

import (
	"errors"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestAddressOfEachKindOfURL(t *testing.T) {
	for text, want := range map[string][2]string{
		"http://127.0.0.1:2379":   {"tcp", "127.0.0.1:2379"},
		"https://[::1]:2379":      {"tcp", "[::1]:2379"},
		"unix:///run/kvd/s":       {"unix", "/run/kvd/s"},
		"unix:relative":           {"unix", "relative"},
		"unixs://localhost:31280": {"unix", "localhost:31280"},
	} {
		network, address := Address(parseURL(t, text))
		if network != want[0] || address != want[1] {
			t.Errorf("%s is %s %s, want %v", text, network, address, want)
		}
	}
}

// exchange writes to one end of a new connection and reads from the other.
func exchange(t *testing.T, l net.Listener) {
	t.Helper()
	client := testkit.Value(net.Dial(l.Addr().Network(), l.Addr().String()))(t)
	defer client.Close()
	server := testkit.Value(l.Accept())(t)
	defer server.Close()
	testkit.Value(client.Write([]byte("hello")))(t)
	buf := make([]byte, 5)
	if _, err := io.ReadFull(server, buf); err != nil || string(buf) != "hello" {
		t.Fatalf("%q, %v", buf, err)
	}
}

func TestPlainPortsAcceptConnections(t *testing.T) {
	sock := filepath.Join(t.TempDir(), "s")
	ports := openRole(t, Role{
		Name: "client", Option: "listen-client-urls",
		URLs:    []url.URL{parseURL(t, "http://127.0.0.1:0"), parseURL(t, "unix://"+sock)},
		Options: Options{ReuseAddress: true, ReusePort: true},
	})
	for _, port := range ports {
		if port.Secure() || port.Inherited {
			t.Errorf("%s: secure %v, inherited %v", port.URL.String(), port.Secure(), port.Inherited)
		}
		exchange(t, port)
	}
}

func TestAddressInUseIsReportedAndNoPortStaysOpen(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Must(t, err)
	defer taken.Close()
	sock := filepath.Join(t.TempDir(), "s")
	_, err = Open(t.Context(), Role{
		Name: "client", Option: "listen-client-urls",
		URLs: []url.URL{parseURL(t, "unix://"+sock), parseURL(t, "http://"+taken.Addr().String())},
	}, nil)
	if !errors.Is(err, syscall.EADDRINUSE) || !strings.Contains(err.Error(), "listen-client-urls") ||
		!strings.Contains(err.Error(), taken.Addr().String()) || !strings.Contains(err.Error(), "to see which process uses the port") {
		t.Errorf("got %v", err)
	}
	if _, err := os.Stat(sock); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the first port is still there: %v", err)
	}
}

func TestReusePortSharesAnAddress(t *testing.T) {
	role := Role{URLs: []url.URL{parseURL(t, "http://127.0.0.1:0")}, Options: Options{ReusePort: true}}
	first := openRole(t, role)
	role.URLs = []url.URL{parseURL(t, "http://"+first[0].Addr().String())}
	openRole(t, role)
}

func TestAStaleUnixSocketIsReplaced(t *testing.T) {
	sock := filepath.Join(t.TempDir(), "s")
	stale := testkit.Value(net.ListenUnix("unix", &net.UnixAddr{Name: sock, Net: "unix"}))(t)
	stale.SetUnlinkOnClose(false)
	stale.Close()
	role := Role{URLs: []url.URL{parseURL(t, "unix://"+sock)}}
	ports := openRole(t, role)
	exchange(t, ports[0])
	if _, err := Open(t.Context(), role, nil); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("replaced a socket that is in use: %v", err)
	}
	testkit.Must(t, ports.Close())
	if _, err := os.Stat(sock); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("left behind: %v", err)
	}
}

func TestRegularFileAtTheSocketPathIsKept(t *testing.T) {
	path := filepath.Join(t.TempDir(), "precious")
	testkit.Must(t, os.WriteFile(path, []byte("data"), 0o600))
	if _, err := Open(t.Context(), Role{URLs: []url.URL{parseURL(t, "unix://"+path)}}, nil); err == nil {
		t.Error("opened over a file")
	}
	if data, err := os.ReadFile(path); string(data) != "data" {
		t.Errorf("the file is gone: %q, %v", data, err)
	}
}

func TestConnectionsAboveTheLimitWait(t *testing.T) {
	ports := openRole(t, Role{
		URLs:    []url.URL{parseURL(t, "http://127.0.0.1:0"), parseURL(t, "http://127.0.0.1:0")},
		Options: Options{MaxConnections: 1}, // for both ports together
	})
	for _, port := range ports {
		dial(t, port)
	}
	first := testkit.Value(ports[0].Accept())(t)
	connOf(first).setBusy(true)
	accepted := make(chan net.Conn, 1)
	go func() {
		conn, err := ports[1].Accept()
		if err == nil {
			conn.Close()
		}
		accepted <- conn
	}()
	select {
	case <-accepted:
		t.Fatal("accepted beyond the bound")
	case <-time.After(50 * time.Millisecond):
	}
	first.Close()
	first.Close() // a second close must not free a second slot
	select {
	case <-accepted:
	case <-time.After(time.Minute):
		t.Fatal("the free slot was not used")
	}
}

func TestCloseUnblocksAnAcceptThatWaitsForASlot(t *testing.T) {
	ports := openRole(t, Role{
		URLs:    []url.URL{parseURL(t, "http://127.0.0.1:0")},
		Options: Options{MaxConnections: 1},
	})
	dial(t, ports[0])
	conn := testkit.Value(ports[0].Accept())(t)
	defer conn.Close()
	failed := make(chan error, 1)
	go func() {
		_, err := ports[0].Accept()
		failed <- err
	}()
	ports.Close()
	select {
	case err := <-failed:
		if !errors.Is(err, net.ErrClosed) {
			t.Errorf("got %v", err)
		}
	case <-time.After(time.Minute):
		t.Fatal("still waiting")
	}
}

// exhaustedListener is a listener that fails a few times for lack of file descriptors.
type exhaustedListener struct {
	net.Listener
	fails int
}

func (l *exhaustedListener) Accept() (net.Conn, error) {
	if l.fails > 0 {
		l.fails--
		return nil, &net.OpError{Op: "accept", Err: os.NewSyscallError("accept4", syscall.EMFILE)}
	}
	return l.Listener.Accept()
}

func TestAcceptRetriesWhenOutOfDescriptors(t *testing.T) {
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	b := newLimitListener(&exhaustedListener{Listener: l, fails: 3}, nil, nil)
	defer b.Close()
	exchange(t, b)
}

func TestConnectionLimitIsPositive(t *testing.T) {
	limit, err := ConnectionLimit()
	if err != nil || limit <= 0 {
		t.Errorf("%d, %v", limit, err)
	}
}
