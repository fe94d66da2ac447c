package localhost

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestNamesRecognizesOnlyLocalhost(t *testing.T) {
	for address, want := range map[string]bool{
		"localhost": true, "LocalHost.": true, "http://localhost:2379": true, "https://localhost:1/path": true, "kvd.localhost:2379": false,
		"localhost.example:2379": false, "notlocalhost": false, "127.0.0.1:2379": false, "[::1]:2379": false, "unix:localhost": false, "unix://localhost:1": false, "": false,
	} {
		if Names(address) != want {
			t.Errorf("%q: %t", address, !want)
		}
	}
}

func TestIsLoopbackAcceptsTheNameAndTheAddresses(t *testing.T) {
	for host, want := range map[string]bool{
		"localhost": true, "LocalHost.": true, "127.0.0.1": true, "127.8.9.10": true, "::1": true,
		"": false, "0.0.0.0": false, "192.0.2.1": false, "kvd.localhost": false,
	} {
		if got := IsLoopback(host); got != want {
			t.Errorf("IsLoopback(%q) = %t", host, got)
		}
	}
}

// failingResolver is a resolver that must not be queried.
type failingResolver struct{}

func (failingResolver) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return nil, errors.New("the resolver was queried")
}

func TestLocalhostNeedsNoResolver(t *testing.T) {
	if got := candidates("tcp", "localhost:1"); !slices.Equal(got, []string{"127.0.0.1:1", "[::1]:1"}) {
		t.Errorf("it is looked for at %q", got)
	}
	if got := candidates("unix", "localhost:1"); !slices.Equal(got, []string{"localhost:1"}) {
		t.Errorf("a socket of that name is looked for at %q", got)
	}
	l := testkit.Value(Listen(t.Context(), new(net.ListenConfig), "tcp", "localhost:0"))(t)
	defer l.Close()
	at := l.Addr().(*net.TCPAddr)
	if !at.IP.Equal(net.IPv4(127, 0, 0, 1)) {
		t.Errorf("it listens at %s", at)
	}
	_, port, _ := net.SplitHostPort(at.String())
	conn := testkit.Value(DialTarget(t.Context(), "localhost:"+port))(t)
	conn.Close()
	if all, err := Lookup(t.Context(), failingResolver{}, "localhost"); err != nil || len(all) != 2 {
		t.Errorf("%v, %v", all, err)
	}
	if _, err := Lookup(t.Context(), failingResolver{}, "example"); err == nil {
		t.Error("the resolver was not queried for another name")
	}
}

func TestDialTriesBothLoopbackAddresses(t *testing.T) {
	l, err := net.Listen("tcp", "[::1]:0")
	if err != nil {
		t.Skip("this host has no IPv6:", err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	conn := testkit.Value(Dial(t.Context(), new(net.Dialer), "tcp", "localhost:"+port))(t)
	conn.Close()
}

// lateContext has a deadline, but its timer never fires, so the socket's deadline expires first.
type lateContext struct {
	context.Context
	deadline time.Time
}

func (c lateContext) Deadline() (time.Time, bool) { return c.deadline, true }

func TestDialTimeoutMatchesTheContextsErrorIfTheSocketExpiresFirst(t *testing.T) {
	listener := testkit.Value(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))(t)
	defer listener.Close()
	testkit.Must(t, testkit.Value(listener.SyscallConn())(t).Control(func(fd uintptr) { testkit.Must(t, syscall.Listen(int(fd), 0)) }))
	for range 10 { // The kernel ignores connection attempts once the listener's queue is full.
		conn, err := Dial(lateContext{t.Context(), time.Now().Add(50 * time.Millisecond)}, new(net.Dialer), "tcp", listener.Addr().String())
		if err == nil {
			t.Cleanup(func() { conn.Close() })
			continue
		}
		if op, ok := errors.AsType[*net.OpError](err); !ok || !op.Timeout() || !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("%v is not both a network timeout and context.DeadlineExceeded", err)
		}
		return
	}
	t.Fatal("no connection attempt timed out")
}
