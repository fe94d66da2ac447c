package daemon

import (
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
)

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
