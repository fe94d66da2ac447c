package daemon

import (
	"errors"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// fakeListener is a listener that only has an address, because tests must not listen on external
// interfaces.
type fakeListener struct {
	net.Listener
	addr net.Addr
}

func (b fakeListener) Addr() net.Addr { return b.addr }

func portAt(scheme, ip string) *listen.Port {
	p := &listen.Port{URL: url.URL{Scheme: scheme}, Listener: fakeListener{addr: &net.TCPAddr{IP: net.ParseIP(ip), Port: 2379}}}
	if scheme == "unix" {
		p.Listener = fakeListener{addr: &net.UnixAddr{Name: "/run/kvd", Net: "unix"}}
	}
	return p
}

func TestNonLoopbackPlaintextPortsAreExposed(t *testing.T) {
	mixed := portAt("https", "192.0.2.2")
	mixed.Mixed = true
	var m ports
	m.client = listen.Ports{portAt("http", "127.0.0.1"), portAt("http", "192.0.2.1"), portAt("https", "192.0.2.3"), mixed, portAt("unix", "")}
	m.http = listen.Ports{portAt("http", "::")}
	m.peer = listen.Ports{portAt("http", "0.0.0.0"), portAt("http", "::1")}
	m.metrics = listen.Ports{portAt("http", "192.0.2.4")}
	want := []string{"192.0.2.1:2379", "192.0.2.2:2379", "[::]:2379", "0.0.0.0:2379"}
	if got := findPlaintextPorts(config.Listen{}, &m); !slices.Equal(got, want) {
		t.Errorf("exposed are %v, want %v", got, want)
	}
	if got := findPlaintextPorts(config.Listen{AllowPlain: true}, &m); len(got) != 0 {
		t.Errorf("exposed, though allowed: %v", got)
	}
}

// withAuth returns a member with authentication enabled or disabled.
func withAuth(t *testing.T, on byte) *bootstrap.Member {
	t.Helper()
	f := testkit.Value(store.Open(t.TempDir()+"/db", store.Options{}))(t)
	t.Cleanup(func() { f.Close() })
	rows := &store.Batch{}
	rows.Put(store.Auth, []byte("authEnabled"), []byte{on})
	testkit.Must(t, f.Commit(store.ConsistentIndex{Index: 1, Term: 1}, rows))
	r := testkit.Value(f.Read())(t)
	defer r.Close()
	machine := testkit.Value(state.Load(r, func() (store.Reader, error) { return f.Read() }, state.Options{}))(t)
	return &bootstrap.Member{Store: f, Machine: machine}
}

func TestExposedPortsAndAuthenticationExcludeEachOther(t *testing.T) {
	for _, c := range []struct {
		ip      string
		on      byte
		refused bool
	}{{"192.0.2.1", 1, true}, {"192.0.2.1", 0, false}, {"127.0.0.1", 1, false}} {
		log := newRecords()
		auth := withAuth(t, c.on).Machine.View().Users.Enabled()
		p := &plaintextPorts{addresses: findPlaintextPorts(config.Listen{}, &ports{client: listen.Ports{portAt("http", c.ip)}})}
		p.warn(t.Context(), slog.New(log), prometheus.NewRegistry())
		if warned := strings.Contains(log.String(), "in plaintext"); warned != (c.ip != "127.0.0.1") {
			t.Errorf("%+v: warned: %t", c, warned)
		}
		err := p.checkStart(auth)
		var refused *ConfigError
		if errors.As(err, &refused) != c.refused {
			t.Errorf("%+v: %v", c, err)
		}
		if c.refused && !(strings.Contains(err.Error(), c.ip) && strings.Contains(err.Error(), "allow-insecure-listen")) {
			t.Errorf("%+v: %v", c, err)
		}
		for range 2 {
			p.observeAuth(t.Context(), slog.New(log), auth)
		}
		if n := strings.Count(log.String(), "so its next start will fail"); n != int(c.on) && c.refused || n != 0 && !c.refused {
			t.Errorf("%+v: said %d times", c, n)
		}
		if (p.statusNote() != "") != c.refused {
			t.Errorf("%+v: the status says %q", c, p.statusNote())
		}
	}
}
