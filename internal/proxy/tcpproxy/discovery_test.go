package tcpproxy

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"os/user"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// countPicks counts how often each target is picked.
func countPicks(ts *targets, picks int) map[string]int {
	got := map[string]int{}
	for range picks {
		got[ts.pick(nil).host]++
	}
	return got
}

func TestTargetsArePickedByPriorityAndThenByWeight(t *testing.T) {
	all := func(active ...bool) *targets {
		ts := &targets{all: []*target{
			{host: "a", priority: 10, weight: 1},
			{host: "b", priority: 10, weight: 3},
			{host: "c", priority: 10},
			{host: "d", priority: 20},
			{host: "e", priority: 20},
		}}
		for i, is := range active {
			ts.all[i].active = is
		}
		return ts
	}
	const picks = 20_000
	got := countPicks(all(true, true, true, true, true), picks)
	if got["d"]+got["e"] > 0 {
		t.Errorf("a worse priority was taken: %v", got)
	}
	for host, percent := range map[string]float64{"a": 99. / 4, "b": 99. * 3 / 4, "c": 1} {
		if have := float64(got[host]) * 100 / picks; have < percent*0.8-0.3 || have > percent*1.2+0.3 {
			t.Errorf("%s has %.1f %% where %.1f are due", host, have, percent)
		}
	}
	if got := countPicks(all(false, false, false, true, true), 100); got["d"] != 50 || got["e"] != 50 {
		t.Errorf("of two without a weight: %v", got)
	}
	if got := countPicks(all(), 100); got["d"]+got["e"] > 0 {
		t.Errorf("none is active, and a worse priority was taken: %v", got)
	}
	if got := countPicks(all(true, false), 100); got["a"] != 100 {
		t.Errorf("inactive ones were taken: %v", got)
	}
}

// etcd's weighted selection never picks the second of two targets.
func TestWeightedChoiceAlsoPicksTheSecondOfTwo(t *testing.T) {
	ts := &targets{all: []*target{{host: "a", weight: 1, active: true}, {host: "b", weight: 1, active: true}}}
	if got := countPicks(ts, 1000); got["a"] < 400 || got["b"] < 400 {
		t.Errorf("%v", got)
	}
}

func TestRediscoveryKeepsTheStateOfKnownEndpoints(t *testing.T) {
	one, two := echo(t, "one"), echo(t, "two")
	dns := &fakeResolver{records: map[string][]*net.SRV{"etcd-client-x": {{Target: "127.0.0.1", Port: portOf(one)}}}}
	r, out, _, _ := run(t, Options{SRV: SRV{"ex.test", "x", true}, RetryDelay: 10 * time.Millisecond}, dns)
	got, err := exchange(r.listener.Addr(), "")
	if err != nil || got != "one:" {
		t.Fatalf("%q, %v", got, err)
	}
	dns.mu.Lock()
	dns.err = &net.DNSError{Err: "server misbehaving", IsTemporary: true}
	dns.mu.Unlock()
	testkit.Eventually(t, "the failure is reported", func() bool { return strings.Contains(out.String(), "keeping the current endpoints") })
	if got, err := exchange(r.listener.Addr(), ""); err != nil || got != "one:" {
		t.Fatalf("while DNS has trouble: %q, %v", got, err)
	}
	dns.mu.Lock()
	dns.err = nil
	dns.records = map[string][]*net.SRV{"etcd-client-x": {{Target: "127.0.0.1.", Port: portOf(two)}}}
	dns.mu.Unlock()
	testkit.Eventually(t, "the new endpoint is used", func() bool { got, err := exchange(r.listener.Addr(), ""); return err == nil && got == "two:" })
}

func TestPlaintextEndpointsRequireInsecureDiscovery(t *testing.T) {
	plain := map[string][]*net.SRV{"etcd-client": {{Target: "127.0.0.1.", Port: 1}}}
	for _, c := range []struct {
		name    string
		srv     SRV
		records map[string][]*net.SRV
		err     error
		want    string
	}{
		{"only records without TLS", SRV{"ex", "", false}, plain, nil, "and 1 without TLS; set --insecure-discovery to use those"},
		{"no records", SRV{"ex", "", true}, nil, nil, "_etcd-client-ssl._tcp.ex"},
		{"trouble", SRV{"ex", "", true}, plain, errors.New("no response"), "no response"},
		{"allowed", SRV{"ex", "", true}, plain, nil, ""},
	} {
		r, err := New(t.Context(), Options{Listen: "127.0.0.1:0", SRV: c.srv, Endpoints: []string{"127.0.0.1:2379"}},
			Dependencies{Log: slog.New(slog.DiscardHandler), Resolver: &fakeResolver{records: c.records, err: c.err}})
		if c.want != "" {
			contains(t, err, c.want)
			continue
		}
		testkit.Must(t, err)
		if got := r.targets.names(); len(got) != 1 || got[0] != "127.0.0.1:1" {
			t.Errorf("%s: endpoints %v", c.name, got)
		}
		testkit.Must(t, r.listener.Close())
	}
}

// CVE-2020-15136: etcd's gateway checks only endpoints from DNS discovery, and checks only that
// they accept a connection.
func TestAdvisoryEndpointsOfTheCommandLineAreAuthenticatedToo(t *testing.T) {
	ours, others := testkit.NewCA(t), testkit.NewCA(t)
	good := secureMember(t, "good", &tls.Config{Certificates: []tls.Certificate{issue(ours, "127.0.0.1")}})
	bad := secureMember(t, "bad", &tls.Config{Certificates: []tls.Certificate{issue(others, "127.0.0.1")}})
	misnamed := secureMember(t, "misnamed", &tls.Config{Certificates: []tls.Certificate{issue(ours, "127.0.0.9")}})
	plain := httptest.NewServer(http.NotFoundHandler())
	defer plain.Close()
	var all []string
	for _, l := range []net.Listener{bad, misnamed, plain.Listener, good} {
		all = append(all, l.Addr().String())
	}
	testkit.SaveAsUTF16(t, ours.CertFile)
	r, out, status, _ := run(t, Options{Endpoints: all, TrustedCAFile: ours.CertFile, RetryDelay: time.Hour}, nil)
	for range 12 {
		if got, err := exchangeTLS(r.listener.Addr(), ours, "127.0.0.1"); err != nil || got != "good:hello" {
			t.Fatalf("%q, %v", got, err)
		}
	}
	testkit.Eventually(t, "one of four is active", func() bool { text, _ := status.now(); return strings.Contains(text, "1 of 4") })
	if n := strings.Count(out.String(), "cannot verify the certificate"); n < 3 {
		t.Errorf("%d rejections are logged in\n%s", n, out)
	}
	_, err := New(t.Context(), Options{Listen: "127.0.0.1:0", Endpoints: []string{"http://127.0.0.1:1"}, TrustedCAFile: ours.CertFile},
		Dependencies{Log: slog.New(slog.DiscardHandler)})
	contains(t, err, "does not use TLS, but --trusted-ca-file requires a certificate")
}

// Even if all endpoints have failed, a client must not be sent to one that failed authentication.
func TestClientsAreRejectedWithoutAnAuthenticatedEndpoint(t *testing.T) {
	ours, others := testkit.NewCA(t), testkit.NewCA(t)
	bad := secureMember(t, "bad", &tls.Config{Certificates: []tls.Certificate{issue(others, "127.0.0.1")}})
	r, _, _, _ := run(t, Options{Endpoints: []string{bad.Addr().String()}, TrustedCAFile: ours.CertFile, RetryDelay: time.Hour}, nil)
	if got, err := exchangeTLS(r.listener.Addr(), others, "127.0.0.1"); err == nil {
		t.Errorf("a client was sent there: %q", got)
	}
}

// GHSA-j86v-2vjr-fg8f: etcd's gateway treats an endpoint from DNS discovery as a valid TLS member
// if it accepts a connection.
func TestAdvisoryReachableEndpointIsNotAuthenticated(t *testing.T) {
	ours, plain := testkit.NewCA(t), echo(t, "plain")
	dns := &fakeResolver{records: map[string][]*net.SRV{"etcd-client-ssl": {{Target: "127.0.0.1", Port: portOf(plain)}}}}
	r, out, status, _ := run(t, Options{SRV: SRV{Domain: "ex.test"}, TrustedCAFile: ours.CertFile, DialTimeout: 300 * time.Millisecond, RetryDelay: time.Hour}, dns)
	testkit.Eventually(t, "the client is rejected", func() bool { return strings.Contains(out.String(), "cannot verify the certificate") })
	if got, _ := exchange(r.listener.Addr(), "x"); got != "" {
		t.Errorf("a client was sent there: %q", got)
	}
	if text, ready := status.now(); ready {
		t.Error(text)
	}
}

// GHSA-h8g9-6gvh-5mrc: etcd's gateway authenticates endpoints only once, at startup.
func TestAdvisoryAnEndpointIsAuthenticatedAgain(t *testing.T) {
	ours, others := testkit.NewCA(t), testkit.NewCA(t)
	shows := &atomic.Pointer[tls.Certificate]{}
	good, bad := issue(ours, "127.0.0.1"), issue(others, "127.0.0.1")
	shows.Store(&good)
	member := secureMember(t, "m", &tls.Config{GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return shows.Load(), nil }})
	r, out, status, _ := run(t, Options{Endpoints: []string{member.Addr().String()}, TrustedCAFile: ours.CertFile, RetryDelay: 20 * time.Millisecond}, nil)
	testkit.Eventually(t, "it is active", func() bool { _, ready := status.now(); return ready })
	shows.Store(&bad)
	testkit.Eventually(t, "the client is rejected", func() bool { return strings.Contains(out.String(), "deactivated endpoint") })
	if got, err := exchangeTLS(r.listener.Addr(), others, "127.0.0.1"); err == nil {
		t.Errorf("a client was sent there: %q", got)
	}
}

// The client has a certificate, but the gateway does not.
func TestMemberThatRequiresAClientCertificateIsVerified(t *testing.T) {
	ours := testkit.NewCA(t)
	for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
		member := secureMember(t, "m", &tls.Config{
			Certificates: []tls.Certificate{issue(ours, "127.0.0.1")}, ClientAuth: tls.RequireAnyClientCert, MaxVersion: version,
		})
		_, _, status, _ := run(t, Options{Endpoints: []string{member.Addr().String()}, TrustedCAFile: ours.CertFile}, nil)
		testkit.Eventually(t, "it is active", func() bool { _, ready := status.now(); return ready })
	}
}

// A replaced CA file takes effect at the next probe.
func TestTrustedCAsAreReloaded(t *testing.T) {
	ours, others := testkit.NewCA(t), testkit.NewCA(t)
	member := secureMember(t, "m", &tls.Config{Certificates: []tls.Certificate{issue(ours, "127.0.0.1")}})
	r, out, status, _ := run(t, Options{Endpoints: []string{member.Addr().String()}, TrustedCAFile: others.CertFile, RetryDelay: time.Hour}, nil)
	testkit.Eventually(t, "the client is rejected", func() bool { return strings.Contains(out.String(), "cannot verify the certificate") })
	text := testkit.Value(os.ReadFile(ours.CertFile))(t)
	testkit.Must(t, os.WriteFile(others.CertFile, text, 0o600))
	r.Retry()
	testkit.Eventually(t, "it is active", func() bool { _, ready := status.now(); return ready })
}

// serveDNS starts a real DNS server. The records are given as dnsmasq options.
func serveDNS(t *testing.T, records ...string) *net.Resolver {
	t.Helper()
	program, err := exec.LookPath("dnsmasq")
	if err != nil {
		if program, err = exec.LookPath("/usr/sbin/dnsmasq"); err != nil {
			t.Skip("dnsmasq is not there; Debian's package is dnsmasq-base")
		}
	}
	self := testkit.Value(user.Current())(t)
	for range 6 { // Another process may have taken the port.
		address := netip.MustParseAddrPort(testkit.FreeAddress(t))
		resolver := &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, network, address.String())
		}}
		logged := &bytes.Buffer{}
		process := exec.Command(program, append([]string{
			"--keep-in-foreground", "--user=" + self.Username, "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/", "--pid-file=",
			"--listen-address=127.0.0.1", "--bind-interfaces", fmt.Sprintf("--port=%d", address.Port()),
		}, records...)...)
		process.Stderr = logged
		testkit.Must(t, process.Start())
		ended := make(chan struct{})
		go func() { process.Wait(); close(ended) }()
		t.Cleanup(func() { process.Process.Kill(); <-ended })
		if awaitDNS(t, resolver, ended) {
			return resolver
		}
		<-ended
		t.Logf("dnsmasq ended: %s", logged)
	}
	t.Fatal("dnsmasq does not run")
	return nil
}

func awaitDNS(t *testing.T, resolver *net.Resolver, ended <-chan struct{}) (yes bool) {
	testkit.Eventually(t, "dnsmasq responds or exits", func() bool {
		_, err := resolver.LookupNetIP(t.Context(), "ip4", "up.ex.test")
		var problem *net.DNSError
		yes = err == nil || errors.As(err, &problem) && problem.IsNotFound
		select {
		case <-ended:
			return true
		default:
			return yes
		}
	})
	return yes
}

// The test uses end-to-end TLS and SRV priorities and weights. A member's certificate may name
// either its host or the domain.
func TestDiscoveryWorksWithARealDNSServer(t *testing.T) {
	ours := testkit.NewCA(t)
	members := map[string]net.Listener{}
	for name, named := range map[string]string{"first": "n1.ex.test", "heavy": "ex.test", "last": "n3.ex.test", "false": "n9.ex.test"} {
		members[name] = secureMember(t, name, &tls.Config{Certificates: []tls.Certificate{issue(ours, named), issue(ours, "service.test")}})
	}
	record := func(host, member string, priority, weight int) string {
		return fmt.Sprintf("--srv-host=_etcd-client-ssl._tcp.ex.test,%s.ex.test,%d,%d,%d", host, portOf(members[member]), priority, weight)
	}
	resolver := serveDNS(t,
		record("n1", "first", 10, 1), record("n2", "heavy", 10, 9), record("n3", "last", 20, 0), record("n4", "false", 5, 1),
		"--srv-host=_etcd-client._tcp.ex.test,n1.ex.test,1,0,1",
		"--host-record=n1.ex.test,n2.ex.test,n3.ex.test,n4.ex.test,127.0.0.1")
	r, out, status, _ := run(t, Options{SRV: SRV{Domain: "ex.test"}, TrustedCAFile: ours.CertFile, RetryDelay: time.Hour}, resolver)
	testkit.Eventually(t, "all but the false one are active", func() bool { text, ready := status.now(); return ready && strings.Contains(text, "3 of 4") })
	for _, want := range []string{"ignoring endpoints without TLS", "n4.ex.test"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("no %q in\n%s", want, out)
		}
	}
	got := map[string]int{}
	for n := 0; n < 60 || got["first:hello"] == 0 && n < 1000; n++ { // One in ten connections goes to the first member.
		resp := testkit.Value(exchangeTLS(r.listener.Addr(), ours, "service.test"))(t)
		got[resp]++
	}
	if got["heavy:hello"] < 35 || len(got) != 2 {
		t.Errorf("%v", got)
	}
	members["first"].Close()
	members["heavy"].Close()
	if resp, err := exchangeTLS(r.listener.Addr(), ours, "service.test"); err != nil || resp != "last:hello" {
		t.Errorf("when the better ones are gone: %q, %v", resp, err)
	}
}
