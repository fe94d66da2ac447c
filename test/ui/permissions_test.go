package ui

import (
	"crypto/tls"
	"net/http"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestUserSeesOnlyPermittedKeys(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	for _, key := range []string{"/app/mine", "/one", "/one2", "/inbox", "/secret/plan"} {
		m.put(key, "of "+key)
	}
	m.enableUsers()
	b.open(m.page)
	b.sees("main", "Sign in as a cluster user")
	if got := b.text(".wrong"); got != "" {
		t.Errorf("the first page has the error %s", got)
	}
	b.checkAccessible("sign-in")
	b.signIn("alice", "wrong")
	b.sees("#sign-in", "The user name or password is incorrect", "kvctl user passwd")
	b.signIn("alice", "alicesecret")
	b.sees("body", "alice on m1", "healthy", "checks passed")
	b.press("Backup")
	b.sees("main", "This requires the root role", "kvctl user grant-role")
	b.press("Keys")
	b.sees("#keys", "Only keys that your roles can read are shown.")
	if got := b.text("#keys td:not(:last-child)"); got != "/app/ 1 key /one of /one" {
		t.Errorf("alice sees %s", got)
	}
	b.press("Live changes")
	b.sees("#changes", "Watching.")
	m.kvctl("put /secret/next 1")
	m.kvctl("put /one 2")
	b.sees("#changes", "/one changed")
	if strings.Contains(b.text("body"), "secret") {
		t.Error("alice sees a change of what she may not read")
	}
	b.search("/secret/")
	b.sees("#keys", "None of your roles can read these keys", "kvctl role grant-permission")
	m.kvctl("user delete alice")
	b.sees("main", "Sign in as a cluster user")
}

var views = append([]string{
	"visitor", "cluster", "findings", "curves", "targets", "preview", "keys", "key", "compare", "value", "past", "changes", "lease", "usage",
	"search", "leases", "locks", "access", "authors",
}, editViews...)

func TestPermissionsAreCheckedOnEveryRequest(t *testing.T) {
	t.Parallel()
	m := start(t, "--audit-log=all")
	m.kvctl("put /app/a hush")
	m.kvctl("put /inbox hush")
	anybody := m.caller()
	anybody.gets("key", `{"key":"/inbox"}`, 200, "hush") // as by the client port
	early, link := m.follow(m.link())
	early = early.signedIn(link)
	m.enableUsers()
	for _, view := range views {
		anybody.gets(view, `{"key":"/inbox"}`, 401, "Sign in")
		early.gets(view, `{"key":"/inbox"}`, 401, "Your session has ended")
	}

	alice := anybody.signedIn(`{"user":"alice","password":"alicesecret"}`)
	alice.gets("key", `{"key":"/app/a"}`, 200, "hush")
	for _, view := range []string{"keys", "key", "compare", "value", "past", "changes", "targets", "preview", "authors", "usage"} {
		alice.gets(view, `{"key":"/inbox","prefix":"/inbox"}`, 403, "an administrator can grant")
	}
	alice.gets("findings", `{"hashes":true}`, 403, "the root role")
	alice.gets("key", `{"key":7}`, 400, "could not parse")
	m.kvctl("role revoke-permission app --prefix /app/")
	alice.gets("key", `{"key":"/app/a"}`, 403, "None of your roles")
	m.kvctl("user delete alice")
	m.kvctl("user add alice:another")
	alice.gets("visitor", `{}`, 401, "Sign in")

	root := anybody.signedIn(`{"user":"root","password":"rootsecret"}`)
	root.gets("preview", `{"target":"file:///elsewhere"}`, 400, "could not parse")
	root.gets("sign-out", `{}`, 401, "")
	root.gets("visitor", `{}`, 401, "")

	m.Stop()
	audited := false
	for line := range strings.Lines(m.Log()) {
		audited = audited || strings.Contains(line, "audit") && strings.Contains(line, "alice") && strings.Contains(line, "/inbox") && strings.Contains(line, "PermissionDenied")
		for _, secret := range []string{"hush", "alicesecret", alice.session, strings.Split(link, `"`)[3]} {
			if strings.Contains(line, secret) {
				t.Errorf("the log has %s: %s", secret, line)
			}
		}
	}
	if !audited {
		t.Error("the audit log does not have what alice was refused")
	}
}

func TestLoopbackPortAcceptsOnlySingleUseLinks(t *testing.T) {
	t.Parallel()
	m := start(t)
	url := m.link()
	outsider, link := m.follow(url)
	for _, view := range views {
		outsider.gets(view, `{}`, 401, "This address requires a sign-in link") // though authentication is off
	}
	outsider.signedIn(link).gets("visitor", `{}`, 200, `"admin":true`)
	m.enableUsers()
	outsider.gets("sign-in", `{"user":"root","password":"rootsecret"}`, 401, "kvctl ui")
	outsider.session = m.caller().signedIn(`{"user":"root","password":"rootsecret"}`).session
	outsider.gets("visitor", `{}`, 401, "kvctl ui")
	alice, link := m.follow(m.link("--user=alice:alicesecret"))
	alice.signedIn(link).gets("visitor", `{}`, 200, `"user":"alice","admin":false`)

	b := newTab(t)
	b.open(url)
	b.sees("#health", "This link has been used or has expired", "kvctl ui")
}

func TestKvctlExplainsAMissingLink(t *testing.T) {
	t.Parallel()
	m := start(t, "--system-users=*=unknown")
	if printed := m.kvctl("ui"); !strings.HasPrefix(printed, "Web UI of m1. The link works once and expires at ") || !strings.Contains(printed, "ssh -N -L") {
		t.Errorf("kvctl ui prints %s", printed)
	}
	m.enableUsers()
	for line, want := range map[string]string{
		"--endpoints=" + m.socket:                       "system-users does not map your Unix user to a cluster user",
		"--endpoints=" + m.socket + " --user=root:typo": "The user name or password is incorrect",
		"--endpoints=" + m.socket + "-none":             "no member responds at ",
		"--endpoints=" + m.ClientURL:                    "only through a member's local socket",
	} {
		if printed, err := oracle.Kvctl(t).Run(t, strings.Fields("ui "+line)...); err == nil || !strings.Contains(printed, want) {
			t.Errorf("kvctl ui %s: %v, %s", line, err, printed)
		}
	}
}

func TestUIIsNotServedWithoutALinkOrTheOption(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	for _, path := range []string{"/", "/page.js", "/kvd/cluster/ui"} {
		if status, _, err := m.Get(t.Context(), path); status != http.StatusNotFound {
			t.Errorf("%s: %d, %v", path, status, err)
		}
	}
	if m.Stop(); strings.Contains(m.Log(), "serving the web UI") {
		t.Error(m.Log())
	}
}

func TestClientCertificateIdentifiesTheUIUser(t *testing.T) {
	t.Parallel()
	valid := testkit.Valid(-time.Hour, 90*24*time.Hour)
	ca := testkit.NewCA(t, valid)
	own, alice := ca.Issue("member", valid), ca.Issue("alice")
	args := []string{"--client-cert-auth", "--cert-file=" + own.CertFile, "--key-file=" + own.KeyFile, "--trusted-ca-file=" + ca.CertFile}
	_, members := startThree(t, func(m *member, o *oracle.Options) {
		secure := "https://" + testkit.FreeAddress(t)
		m.page = strings.Replace(m.page, "http", "https", 1)
		o.Args = append(append(o.Args, args...), "--listen-client-urls="+o.ClientURL+","+secure, "--advertise-client-urls="+secure, "--listen-ui-urls="+m.page)
	})
	m := members[0]
	m.kvctl("put /one 1")
	m.enableUsers()
	clientWith := func(certificates ...tls.Certificate) *http.Client {
		return &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: ca.Pool(), Certificates: certificates}}}
	}
	if _, err := clientWith().Get(m.page); err == nil {
		t.Error("the page is served without a certificate")
	}
	c := caller{t: t, client: clientWith(alice.TLS), page: m.page}
	c.gets("visitor", `{}`, 200, `"user":"alice"`)
	c.gets("key", `{"key":"/one"}`, 200, `"text":"1"`)
	c.gets("key", `{"key":"/inbox"}`, 403, "None of your roles")

	b := newTab(t)
	b.open(m.link())
	b.sees("#health", "healthy")
	b.sees("#members li:last-child", "Certificate expires in 89 days")
}
