package listen

import (
	"errors"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// socketFile returns a listening socket as systemd would pass it.
func socketFile(t *testing.T, network, address string) (*os.File, net.Addr) {
	t.Helper()
	l := testkit.Value(net.Listen(network, address))(t)
	if u, ok := l.(*net.UnixListener); ok {
		u.SetUnlinkOnClose(false)
	}
	defer l.Close()
	file, err := l.(interface{ File() (*os.File, error) }).File()
	testkit.Must(t, err)
	t.Cleanup(func() { file.Close() })
	return file, l.Addr()
}

func clientRole(t *testing.T, urls ...string) Role {
	role := Role{Name: "client", Option: "listen-client-urls", Configured: true}
	for _, u := range urls {
		role.URLs = append(role.URLs, parseURL(t, u))
	}
	return role
}

func TestInheritedSocketsReplaceTheDefault(t *testing.T) {
	file, addr := socketFile(t, "tcp", "127.0.0.1:0")
	role := clientRole(t, "http://localhost:2379")
	role.Configured = false
	ports := openRole(t, role, file)
	if len(ports) != 1 || !ports[0].Inherited || ports[0].URL.Host != addr.String() {
		t.Fatalf("got %+v", ports[0])
	}
	exchange(t, ports[0])
}

func TestInheritedSocketsTakeTheConfiguredScheme(t *testing.T) {
	ca := testkit.NewCA(t)
	ca.Issue("server")
	file, addr := socketFile(t, "tcp", "127.0.0.1:0")
	role := clientRole(t, "https://"+addr.String())
	role.Options.Credentials = credentialsOf(t, ca, Files{}, Policy{})
	ports := openRole(t, role, file)
	if !ports[0].Secure() {
		t.Error("the port is not secure")
	}
}

func TestInheritedUnixSocketIsNotRemovedOnClose(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	file, _ := socketFile(t, "unix", path)
	ports := testkit.Value(Open(t.Context(), clientRole(t, "unix://"+path), []*os.File{file}))(t)
	exchange(t, ports[0])
	ports.Close()
	if _, err := os.Stat(path); err != nil {
		t.Errorf("systemd's socket was removed: %v", err)
	}
}

func TestMismatchedInheritedSocketsAreRejected(t *testing.T) {
	tcp, addr := socketFile(t, "tcp", "127.0.0.1:0")
	second, _ := socketFile(t, "tcp", "127.0.0.1:0")
	unixFile, _ := socketFile(t, "unix", filepath.Join(t.TempDir(), "s"))
	packets := testkit.Value(net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}))(t)
	defer packets.Close()
	udp := testkit.Value(packets.File())(t)
	plain := testkit.Value(os.Open(os.DevNull))(t)
	inner, err := net.Dial("unix", func() string {
		path := filepath.Join(t.TempDir(), "d")
		l := testkit.Value(net.Listen("unix", path))(t)
		t.Cleanup(func() { l.Close() })
		return path
	}())
	testkit.Must(t, err)
	defer inner.Close()
	connection := testkit.Value(inner.(*net.UnixConn).File())(t)
	here := "http://" + addr.String()
	for _, c := range []struct {
		name string
		role Role
		file *os.File
		want string
	}{
		{"another port", clientRole(t, "http://127.0.0.1:1"), tcp, "listen-client-urls = http://127.0.0.1:1"},
		{"another family", clientRole(t, here), unixFile, "ListenStream="},
		{"one too few", clientRole(t, here, "http://127.0.0.1:1"), second, "listen-client-urls"},
		{"datagrams", clientRole(t, here), udp, "not a stream socket"},
		{"no socket", clientRole(t, here), plain, "not a socket"},
		{"a connection", clientRole(t, here), connection, "Accept=no"},
	} {
		ports, err := Open(t.Context(), c.role, []*os.File{c.file})
		if !errors.Is(err, ErrMismatch) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", c.name, err)
		}
		if len(ports) > 0 {
			t.Errorf("%s: got ports", c.name)
		}
		if err := c.file.Close(); !errors.Is(err, os.ErrClosed) {
			t.Errorf("%s: the file was left open", c.name)
		}
	}
}

func TestAConfiguredAddressWithoutAnInheritedSocketIsOpened(t *testing.T) {
	file, addr := socketFile(t, "tcp", "127.0.0.1:0")
	ports := openRole(t, clientRole(t, "unix://"+filepath.Join(t.TempDir(), "s"), "http://"+addr.String()), file)
	if len(ports) != 2 || !ports[0].Inherited || ports[1].Inherited {
		t.Fatalf("got %+v", ports)
	}
	exchange(t, ports[0])
	exchange(t, ports[1])
}

func TestEquivalentAddressesMatch(t *testing.T) {
	for _, c := range []struct {
		url    string
		socket net.TCPAddr
		same   bool
	}{
		{"http://localhost:1", net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}, true},
		{"http://localhost:1", net.TCPAddr{IP: net.IPv6loopback, Port: 1}, true},
		{"http://localhost:1", net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 1}, false},
		{"http://0.0.0.0:1", net.TCPAddr{IP: net.IPv6zero, Port: 1}, true},
		{"http://[::]:1", net.TCPAddr{Port: 1}, true},
		{"http://:1", net.TCPAddr{IP: net.IPv6zero, Port: 1}, true},
		{"http://0.0.0.0:1", net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}, false},
		{"http://127.0.0.1:2", net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}, false},
	} {
		_, same := Match([]url.URL{parseURL(t, c.url)}, &c.socket)
		if same != c.same {
			t.Errorf("%s and %v: %v", c.url, c.socket.String(), same)
		}
	}
}
