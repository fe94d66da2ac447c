package tcpproxy

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// fakeResolver is an in-memory resolver.
type fakeResolver struct {
	mu      sync.Mutex
	hosts   map[string]string
	records map[string][]*net.SRV // by service
	err     error
}

func (r *fakeResolver) LookupSRV(_ context.Context, service, _, name string) (string, []*net.SRV, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err != nil {
		return "", nil, r.err
	}
	if all := r.records[service]; len(all) > 0 {
		return name, all, nil
	}
	return "", nil, &net.DNSError{Err: "no such host", Name: name, IsNotFound: true}
}

func (r *fakeResolver) LookupNetIP(_ context.Context, _, host string) ([]netip.Addr, error) {
	if text, ok := r.hosts[host]; ok {
		host = text
	}
	ip, err := netip.ParseAddr(host)
	return []netip.Addr{ip}, err
}

// lastStatus holds the latest status that a Proxy has reported.
type lastStatus struct {
	mu    sync.Mutex
	text  string
	ready bool
}

func (s *lastStatus) set(text string, ready bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.text, s.ready = text, ready
}

func (s *lastStatus) now() (string, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text, s.ready
}

// run runs a Proxy until the test ends.
func run(t *testing.T, o Options, resolver Resolver) (*Proxy, *testkit.Log, *lastStatus, context.CancelFunc) {
	t.Helper()
	out, status := &testkit.Log{}, &lastStatus{}
	if o.Listen == "" {
		o.Listen = "127.0.0.1:0"
	}
	if o.DialTimeout == 0 {
		o.DialTimeout = time.Minute // A busy machine must not make a member look down.
	}
	r := testkit.Value(New(t.Context(), o, Dependencies{Log: slog.New(slog.NewTextHandler(out, nil)), Resolver: resolver, Status: status.set}))(t)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- r.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := testkit.Receive(t, "the end of the relay", ended); err != nil {
			t.Error(err)
		}
	})
	return r, out, status, cancel
}

// echo starts a fake member that responds with its name and the data it received.
func echo(t *testing.T, name string) net.Listener {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	serveEcho(t, l, name)
	return l
}

func serveEcho(t *testing.T, l net.Listener, name string) {
	var serving sync.WaitGroup
	serving.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			serving.Go(func() {
				defer conn.Close()
				sent, _ := io.ReadAll(conn) // until the client closes its write side
				io.WriteString(conn, name+":"+string(sent))
			})
		}
	})
	t.Cleanup(func() { l.Close(); serving.Wait() })
}

// exchange sends a word through the proxy, closes its write side, and reads the response.
func exchange(at net.Addr, word string) (string, error) {
	conn, err := net.DialTimeout("tcp", at.String(), time.Minute)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(time.Minute))
	if _, err := io.WriteString(conn, word); err != nil {
		return "", err
	}
	if err := conn.(*net.TCPConn).CloseWrite(); err != nil {
		return "", err
	}
	resp, err := io.ReadAll(conn)
	return string(resp), err
}

// issue issues a server certificate for a host name or an address.
func issue(ca *testkit.CA, host string) tls.Certificate {
	return ca.Issue(host, testkit.Hosts(host)).TLS
}

// secureMember starts a fake member that serves TLS.
func secureMember(t *testing.T, name string, config *tls.Config) net.Listener {
	t.Helper()
	l := testkit.Value(tls.Listen("tcp", "127.0.0.1:0", config))(t)
	serveEcho(t, l, name)
	return l
}

// exchangeTLS exchanges data over TLS with the member behind the proxy.
func exchangeTLS(at net.Addr, a *testkit.CA, name string) (string, error) {
	d := tls.Dialer{NetDialer: &net.Dialer{Timeout: time.Minute}, Config: &tls.Config{RootCAs: a.Pool(), ServerName: name}}
	conn, err := d.Dial("tcp", at.String())
	if err != nil {
		return "", err
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(time.Minute))
	if _, err := io.WriteString(conn, "hello"); err != nil {
		return "", err
	}
	if err := conn.(*tls.Conn).CloseWrite(); err != nil {
		return "", err
	}
	resp, err := io.ReadAll(conn)
	return string(resp), err
}

func portOf(l net.Listener) uint16 { return uint16(l.Addr().(*net.TCPAddr).Port) }

func contains(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("error %v, want %q in it", err, want)
	}
}

// shrinkBacklog makes a listener's accept queue as short as possible.
func shrinkBacklog(raw syscall.RawConn) error {
	var failed error
	err := raw.Control(func(fd uintptr) { failed = syscall.Listen(int(fd), 0) })
	return errors.Join(err, failed)
}
