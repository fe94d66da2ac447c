package daemon

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/proxy"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// proxyFlags returns the flags of a proxy for the members at the given client URLs.
func proxyFlags(dir, endpoints string, more ...string) []string {
	return append([]string{
		"--config-file=/dev/null", "--proxy=on", "--data-dir=" + filepath.Join(dir, "proxy-data"), "--proxy-endpoints=" + endpoints,
		"--listen-client-urls=http://127.0.0.1:0", "--proxy-failure-wait=100ms",
	}, more...)
}

// proxyEndpoints returns the response of /proxy/endpoints.
func proxyEndpoints(t *testing.T, at string) (all []proxy.Endpoint, readOnly bool) {
	t.Helper()
	status, head, body := httpGet(t, at+"/proxy/endpoints")
	var answer struct {
		ReadOnly  bool
		Endpoints []proxy.Endpoint
	}
	if err := json.Unmarshal([]byte(body), &answer); err != nil || status != http.StatusOK || head.Get("Content-Type") != "application/json" {
		t.Fatalf("%d, %v: %s", status, err, body)
	}
	return answer.Endpoints, answer.ReadOnly
}

// The proxy notifies systemd once it is connected. Until then, it reports what it is waiting for,
// and lets the start time out.
func TestAProxyIsReadyOnceAMemberIsConnected(t *testing.T) {
	place := testkit.FreeAddress(t)
	m, notifier := newManager(t)
	t.Setenv("WATCHDOG_USEC", strconv.Itoa(int((300 * time.Millisecond).Microseconds())))
	metrics := testkit.FreeAddress(t)
	p := run(t, Inputs{
		Config:   configured(t, proxyFlags(t.TempDir(), "http://"+place, "--listen-metrics-urls=http://"+metrics)...),
		Notifier: notifier,
	})
	m.expect(t, "STATUS=proxy, 0 of 1 endpoints connected", "")
	m.expect(t, "WATCHDOG=1", "")
	if m.position("READY=1") >= 0 {
		t.Error("it was ready without a member")
	}
	if m.position("EXTEND_TIMEOUT_USEC=") >= 0 {
		t.Error("it extended the start timeout")
	}
	for page, want := range map[string]int{
		"/proxy/health": http.StatusServiceUnavailable, "/health": http.StatusServiceUnavailable, "/readyz": http.StatusServiceUnavailable, "/metrics": http.StatusOK,
	} {
		if status, _, body := httpGet(t, "http://"+metrics+page); status != want {
			t.Errorf("%s: %d, want %d: %s", page, status, want, body)
		}
	}

	member := start(t, append(flags(t.TempDir()), "--listen-client-urls=http://"+place)...)
	m.expect(t, "READY=1", "STATUS=proxy, 1 of 1 endpoints connected")
	testkit.Must(t, put(t, p.dial(t), "k", "v"))
	m.expect(t, "WATCHDOG=1", "")
	testkit.Must(t, member.stop(t))
	m.expect(t, "STATUS=proxy, 0 of 1 endpoints connected", "")
	testkit.Must(t, p.stop(t))
	m.expect(t, "STOPPING=1", "")
}

// The test checks both the client port and the metrics port.
func TestAProxyReportsItsHealthAndEndpoints(t *testing.T) {
	t.Parallel()
	place, nowhere := testkit.FreeAddress(t), testkit.FreeAddress(t)
	place, nowhere = min(place, nowhere), max(place, nowhere) // The proxy lists its endpoints in sorted order.
	member := start(t, append(flags(t.TempDir()), "--listen-client-urls=http://"+place)...)
	metrics := "http://" + testkit.FreeAddress(t)
	p := start(t, proxyFlags(t.TempDir(), "http://"+place+",http://"+nowhere, "--listen-metrics-urls="+metrics, "--proxy=readonly", "--host-whitelist=127.0.0.1")...)
	client := "http://" + p.client(t)
	testkit.Eventually(t, "the proxy lists both endpoints", func() bool {
		all, readOnly := proxyEndpoints(t, client)
		return len(all) == 2 && readOnly && all[0].URL == "http://"+place && all[0].State == "ready" && !all[0].Since.IsZero() &&
			all[1].URL == "http://"+nowhere && all[1].State != "ready" && all[1].Reason != ""
	})
	watching, stop := context.WithCancel(t.Context())
	defer stop()
	heard := p.dial(t).Watch(watching, "k")
	testkit.Eventually(t, "the watches are coalesced", func() bool {
		_, _, body := httpGet(t, metrics+"/metrics")
		return strings.Contains(body, "etcd_grpc_proxy_watchers_coalescing_total 1") && strings.Contains(body, "kvd_proxy_member_watches 1")
	})
	testkit.Must(t, put(t, member.dial(t), "k", "v"))
	if r := <-heard; r.Err() != nil || len(r.Events) != 1 {
		t.Errorf("heard %v, %v", r.Events, r.Err())
	}
	for _, at := range []string{client, metrics} {
		for page, want := range map[string]string{
			"/proxy/health": `{"health":"true","reason":""}`, "/health": `"true"`, "/readyz": "ok", "/livez": "ok",
			"/metrics": "etcd_grpc_proxy_events_coalescing_total 1", "/proxy/metrics": "etcd_grpc_proxy_events_coalescing_total 1",
		} {
			if status, _, body := httpGet(t, at+page); status != http.StatusOK || !strings.Contains(body, want) {
				t.Errorf("%s%s: %d, want %s: %.300s", at, page, status, want, body)
			}
		}
		if all, _ := proxyEndpoints(t, at); len(all) != 2 {
			t.Errorf("%s tells %v", at, all)
		}
	}
	r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, client+"/proxy/endpoints", nil))(t)
	if status, _, _ := roundTrip(t, http.DefaultClient, r); status != http.StatusMethodNotAllowed {
		t.Errorf("a POST: %d", status)
	}
	// A web page that reaches the proxy through DNS rebinding (CVE-2018-1099) learns nothing.
	if status, _, body := httpGet(t, client+"/proxy/endpoints", func(r *http.Request) { r.Host = "evil.example" }); status != http.StatusMisdirectedRequest {
		t.Errorf("for another host: %d: %s", status, body)
	}

	testkit.Must(t, member.stop(t))
	testkit.Eventually(t, "the proxy is unhealthy", func() bool {
		status, _, body := httpGet(t, client+"/proxy/health")
		return status == http.StatusServiceUnavailable && strings.Contains(body, `"health":"false"`)
	})
	if status, _, body := httpGet(t, client+"/health"); status != http.StatusServiceUnavailable {
		t.Errorf("/health without members: %d: %s", status, body)
	}
}

// The proxy reloads its server certificate on SIGHUP and when the file changes. It also reloads the
// certificate that it presents to members, and the CA that it trusts.
func TestAProxyUsesAndReloadsTLSOnBothSides(t *testing.T) {
	t.Parallel()
	a, dir, place := testkit.NewCA(t), t.TempDir(), testkit.FreeAddress(t)
	for _, name := range []string{"first", "second", "member"} {
		a.Issue(name)
	}
	alice := a.Issue("alice")
	start(t, append(flags(t.TempDir()),
		"--listen-client-urls=https://"+place, "--advertise-client-urls=https://"+place, "--client-cert-auth",
		"--cert-file="+a.File("member.crt"), "--key-file="+a.File("member.key"), "--trusted-ca-file="+a.CertFile)...)
	install(t, a, "first", a.File("now.crt"), a.File("now.key"))
	args := proxyFlags(dir, "https://"+place, "--proxy-share-certificate-user",
		"--listen-client-urls=https://127.0.0.1:0", "--client-cert-auth",
		"--cert-file="+a.File("now.crt"), "--key-file="+a.File("now.key"), "--trusted-ca-file="+a.CertFile)
	p := start(t, args...)
	address := p.client(t)
	trust := &tls.Config{RootCAs: a.Pool(), Certificates: []tls.Certificate{alice.TLS}}
	c := secureClient(t, address, trust)
	testkit.Must(t, put(t, c, "k", "v"))
	if got := servedCertificate(t, address, trust); got != "first" {
		t.Errorf("it shows %s", got)
	}
	soon, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if _, err := secureClient(t, address, a.ClientConfig()).Put(soon, "k", "v"); err == nil {
		t.Error("who shows nothing was let in")
	}

	install(t, a, "second", a.File("now.crt"), a.File("now.key")) // detected by polling
	testkit.Eventually(t, "it shows the second", func() bool { return servedCertificate(t, address, trust) == "second" })
	install(t, a, "first", a.File("now.crt"), a.File("now.key"))
	p.reload <- Reload{Config: configured(t, args...)}
	testkit.Eventually(t, "it shows the first", func() bool { return servedCertificate(t, address, trust) == "first" })
	testkit.Must(t, put(t, c, "k", "w"))

	testkit.Must(t, os.WriteFile(a.File("now.key"), []byte("no key"), 0o600))
	p.log.wait(t, notInService, 0)
	if got := servedCertificate(t, address, trust); got != "first" {
		t.Errorf("with a fault in the new files it shows %s", got)
	}
	testkit.Must(t, put(t, secureClient(t, address, trust), "k", "x"))
}

// The proxy uses a new CA and a new certificate for all later connections to members.
func TestAProxyReloadsItsTLSFilesForMembers(t *testing.T) {
	t.Parallel()
	ours, others, place := testkit.NewCA(t), testkit.NewCA(t), testkit.FreeAddress(t)
	ours.Issue("member")
	ours.Issue("front")
	others.Issue("stranger")
	dir := t.TempDir()
	at := func(name string) string { return filepath.Join(dir, name) }
	install(t, others, "stranger", at("now.crt"), at("now.key"))
	install(t, others, "ca", at("ca.crt"), "")
	start(t, append(flags(t.TempDir()),
		"--listen-client-urls=https://"+place, "--advertise-client-urls=https://"+place, "--client-cert-auth",
		"--cert-file="+ours.File("member.crt"), "--key-file="+ours.File("member.key"), "--trusted-ca-file="+ours.File("ca.crt"))...)
	p := run(t, Inputs{Config: configured(t, proxyFlags(dir, "https://"+place, "--proxy-share-certificate-user",
		"--cert-file="+at("now.crt"), "--key-file="+at("now.key"), "--trusted-ca-file="+at("ca.crt"))...)})
	if why := field(p.log.wait(t, "temporarily ejected a failed endpoint", 0), "reason"); !strings.Contains(why, "x509: certificate signed by unknown authority") {
		t.Errorf("it says only: %s", why)
	}
	install(t, ours, "ca", at("ca.crt"), "")
	install(t, ours, "front", at("now.crt"), at("now.key"))
	p.ready(t)
	testkit.Must(t, put(t, p.dial(t), "k", "v"))
}

// The proxy reports the cluster's versions, which clients check before any other request, and its
// alarms, although only authenticated users may list those. The test uses TLS.
func TestAProxyReportsTheClustersVersionsAndAlarms(t *testing.T) {
	t.Parallel()
	a, place := testkit.NewCA(t), testkit.FreeAddress(t)
	a.Issue("front", testkit.CommonName(""))
	own := []string{"--cert-file=" + a.File("front.crt"), "--key-file=" + a.File("front.key"), "--trusted-ca-file=" + a.CertFile}
	initial := start(t, append(flags(t.TempDir(), own...), "--client-cert-auth", "--listen-client-urls=https://"+place, "--advertise-client-urls=https://"+place)...)
	p := start(t, proxyFlags(t.TempDir(), "https://"+place, own...)...)
	client := "http://" + p.client(t)
	testkit.Eventually(t, "the proxy tells the versions", func() bool {
		_, _, told := httpGet(t, client+"/version")
		return told == `{"etcdserver":"`+member.EtcdVersion+`","etcdcluster":"3.7.0","storage":"3.7.0"}`
	})

	c := secureClient(t, place, &tls.Config{RootCAs: a.Pool(), Certificates: []tls.Certificate{a.Issue("root").TLS}})
	testkit.Value(c.UserAddWithOptions(t.Context(), "root", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
	testkit.Value(c.UserGrantRole(t.Context(), "root", "root"))(t)
	testkit.Value(c.AuthEnable(t.Context()))(t)
	healthIs := func(want int, text string) { // A probe that times out gives neither result.
		testkit.Eventually(t, "its health is "+text, func() bool {
			status, _, body := httpGet(t, client+"/health")
			return status == want && strings.Contains(body, text)
		})
	}
	healthIs(http.StatusOK, `"true"`)
	testkit.Value(pb.NewMaintenanceClient(c.ActiveConnection()).Alarm(t.Context(), &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}))(t)
	healthIs(http.StatusServiceUnavailable, "ALARM NOSPACE")
	testkit.Must(t, p.stop(t))
	testkit.Must(t, initial.stop(t))
}

// Members would authenticate every client of the proxy as that user.
func TestAProxyWhoseCertificateNamesAUserDoesNotStart(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("root")
	a.Issue("front", testkit.CommonName(""))
	own := func(name string) []string {
		return []string{"--cert-file=" + a.File(name+".crt"), "--key-file=" + a.File(name+".key")}
	}
	shown := func(name string) []string {
		return []string{"--client-cert-file=" + a.File(name+".crt"), "--client-key-file=" + a.File(name+".key")}
	}
	secure, plain := "https://127.0.0.1:1", "http://127.0.0.1:1"
	for what, c := range map[string]struct {
		endpoints string
		args      []string
		refused   bool
	}{
		"its server certificate":            {secure, own("root"), true},
		"with TLS for its clients":          {secure, append(own("root"), "--listen-client-urls=https://127.0.0.1:0"), true},
		"that for members":                  {secure, append(own("front"), shown("root")...), true},
		"some members without TLS":          {plain + "," + secure, own("root"), true},
		"members that are yet to be found":  {"", append(own("root"), "--initial-cluster=a=http://127.0.0.1:1"), true},
		"a name for its clients alone":      {secure, append(own("root"), shown("front")...), false},
		"no name":                           {secure, own("front"), false},
		"no member that it would be shown":  {plain, own("root"), false},
		"the operator has said that it may": {secure, append(own("root"), "--proxy-share-certificate-user"), false},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			p := run(t, Inputs{Config: configured(t, proxyFlags(t.TempDir(), c.endpoints, c.args...)...)})
			if !c.refused {
				p.log.wait(t, "proxy started", 0)
				return
			}
			err := p.wait(t)
			if refused := (*ConfigError)(nil); !errors.As(err, &refused) {
				t.Fatalf("%v", err)
			}
			for _, part := range []string{a.File("root.crt"), `"root"`, "client-cert-file", "proxy-share-certificate-user"} {
				if !strings.Contains(err.Error(), part) {
					t.Errorf("%q does not say %s", err, part)
				}
			}
		})
	}
}

// The test covers both changed files and a reload that names other files.
func TestAProxyKeepsItsCertificateIfTheNextNamesAUser(t *testing.T) {
	t.Parallel()
	a, dir, place := testkit.NewCA(t), t.TempDir(), testkit.FreeAddress(t)
	a.Issue("root")
	a.Issue("front", testkit.CommonName(""))
	now := filepath.Join(dir, "now")
	install(t, a, "front", now+".crt", now+".key")
	start(t, append(flags(t.TempDir()),
		"--listen-client-urls=https://"+place, "--advertise-client-urls=https://"+place, "--client-cert-auth",
		"--cert-file="+a.File("front.crt"), "--key-file="+a.File("front.key"), "--trusted-ca-file="+a.CertFile)...)
	with := func(file string) []string {
		return proxyFlags(dir, "https://"+place, "--trusted-ca-file="+a.CertFile, "--cert-file="+file+".crt", "--key-file="+file+".key")
	}
	p := start(t, with(now)...)
	p.reload <- Reload{Config: configured(t, with(a.File("root"))...)}
	told := field(p.log.wait(t, "failed to load the new member TLS files; the previous ones remain in use", 0), "error")
	if !strings.Contains(told, a.File("root.crt")) || !strings.Contains(told, `"root"`) {
		t.Errorf("a reload: %s", told)
	}
	p.reload <- Reload{Config: configured(t, with(now)...)}
	p.log.wait(t, "the new files of member TLS are in service", 0)
	install(t, a, "root", now+".crt", now+".key")
	// The proxy may first have seen only one of the two new files.
	for n := 1; !slices.Contains(strings.Fields(told), now+".crt"); n++ {
		told = field(p.log.wait(t, "failed to load the new member TLS files; the previous ones remain in use", n), "error")
	}
	testkit.Must(t, put(t, p.dial(t), "k", "v"))
}

// The member continues to trust the proxy, as an impostor would.
func TestAProxyDisconnectsFromAnUntrustedMember(t *testing.T) {
	t.Parallel()
	for _, why := range []string{"unknown authority", "is revoked"} {
		t.Run(why, func(t *testing.T) {
			t.Parallel()
			a, dir, place := testkit.NewCA(t), t.TempDir(), testkit.FreeAddress(t)
			shown := a.Issue("member")
			start(t, append(flags(t.TempDir()),
				"--listen-client-urls=https://"+place, "--advertise-client-urls=https://"+place, "--cert-file="+shown.CertFile, "--key-file="+shown.KeyFile)...)
			p := start(t, proxyFlags(dir, "https://"+place, "--trusted-ca-file="+a.CertFile)...)
			if r := <-p.dial(t).Watch(t.Context(), "k", clientv3.WithCreatedNotify()); !r.Created {
				t.Fatal(r.Err())
			}
			then := []string{"--trusted-ca-file=" + testkit.NewCA(t).CertFile}
			if why == "is revoked" {
				then = []string{"--trusted-ca-file=" + a.CertFile, "--client-crl-file=" + a.Revoke("crl", shown)}
			}
			p.reload <- Reload{Config: configured(t, proxyFlags(dir, "https://"+place, then...)...)}
			for i := range 2 { // the connection for requests and the connection for watches
				if told := field(p.log.wait(t, "closing a connection to a member because its certificate is no longer accepted", i), "error"); !strings.Contains(told, why) {
					t.Errorf("because %s", told)
				}
			}
			testkit.Eventually(t, "the member is not used", func() bool {
				all, _ := proxyEndpoints(t, "http://"+p.client(t))
				return strings.Contains(all[0].Reason, why)
			})
		})
	}
}
