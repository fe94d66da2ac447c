package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
)

// Scripts wait for these lines.
const (
	isMember      = "This host is a member of the cluster, and votes."
	startManually = "Start the member now, and run this command once more."
)

// testHost simulates a host with a configuration file, a data directory and two loopback ports.
type testHost struct {
	dir, file          string
	name               string
	address            string
	peerPort, userPort string
	environ            []string // the environment of the host's processes
}

func newTestHost(t *testing.T, name string) *testHost {
	t.Helper()
	h := &testHost{dir: t.TempDir(), name: name, address: "127.0.0.1"}
	h.file = filepath.Join(h.dir, "kvd.toml")
	h.peerPort, h.userPort = testkit.FreePort(t), testkit.FreePort(t)
	text := fmt.Sprintf("data-dir = %q\nlocal-socket = %q\nsystem-users = [\"%d=root\"]\n", h.data(), h.socket(), os.Getuid())
	testkit.Must(t, os.WriteFile(h.file, []byte(text), 0o600))
	return h
}

func (h *testHost) data() string   { return filepath.Join(h.dir, "data") }
func (h *testHost) socket() string { return filepath.Join(h.dir, "s") }

// clusterFile returns the path of the file that "kvd cluster" writes.
func (h *testHost) clusterFile() string { return h.file + ".d/cluster.toml" }

// configText returns the contents of both configuration files.
func (h *testHost) configText(t *testing.T) string {
	t.Helper()
	own, _ := os.ReadFile(h.clusterFile()) // The file may not exist yet.
	return testkit.Read(t, h.file) + string(own)
}

// clusterCommand returns a "kvd cluster" command that sets up the host.
func (h *testHost) clusterCommand(t *testing.T, args ...string) *exec.Cmd {
	t.Helper()
	return command(t, h.environ, append(slices.Concat([]string{"cluster"}, args), "--config-file="+h.file, "--name="+h.name,
		"--address="+h.address, "--peer-port="+h.peerPort, "--client-port="+h.userPort, "--no-start", "--yes")...)
}

// runCluster runs a command that sets up the host, and returns its exit status and output.
func (h *testHost) runCluster(t *testing.T, args ...string) (status int, output string) {
	t.Helper()
	p := launch(t, h.clusterCommand(t, args...))
	select { // Promoting a member takes longer than the other events that tests wait for.
	case <-p.ended:
	case <-time.After(4 * testkit.Timeout):
	}
	return p.status(t), p.outputText()
}

func (h *testHost) mustRunCluster(t *testing.T, want string, args ...string) string {
	t.Helper()
	status, output := h.runCluster(t, args...)
	if status != 0 || !strings.Contains(output, want) {
		t.Fatalf("%s: %q: status %d, want %q in\n%s", h.name, args, status, want, output)
	}
	return output
}

// start runs the member until the test ends.
func (h *testHost) start(t *testing.T) *process {
	t.Helper()
	return launch(t, command(t, h.environ, "--config-file="+h.file))
}

// awaitSocket waits until the member's local socket exists.
func (h *testHost) awaitSocket(t *testing.T) {
	t.Helper()
	testkit.Eventually(t, "the local socket of "+h.name, func() bool { _, err := os.Stat(h.socket()); return err == nil })
}

// client returns a client that is connected to the local socket.
func (h *testHost) client(t *testing.T) *clientv3.Client {
	t.Helper()
	return dial(t, "unix://"+h.socket())
}

// addConfig appends to the host's configuration.
func (h *testHost) addConfig(t *testing.T, lines string) {
	t.Helper()
	testkit.Must(t, os.WriteFile(h.file, []byte(testkit.Read(t, h.file)+lines), 0o600))
}

var tokenWord = regexp.MustCompile(`kvd1-\S+`)

// createCluster bootstraps a cluster on a new host, and returns the host and a join token.
func createCluster(t *testing.T) (h *testHost, token string) {
	t.Helper()
	h = newTestHost(t, "one")
	h.mustRunCluster(t, startManually, "create")
	h.start(t).awaitLine(t, "ready to serve client requests")
	return h, tokenWord.FindString(h.mustRunCluster(t, "echo kvd1-", "create"))
}

func TestCreateAndTwoJoinsFormCluster(t *testing.T) {
	t.Parallel()
	one, token := createCluster(t)
	var others []*testHost
	for _, name := range []string{"two", "three"} {
		h := newTestHost(t, name)
		others = append(others, h)
		h.mustRunCluster(t, startManually, "join", token)
		h.start(t)
		h.awaitSocket(t)
		h.mustRunCluster(t, "This host is a member of the cluster, and votes.", "join", token)
		h.mustRunCluster(t, "votes", "join", token) // Repeating a completed join succeeds.
	}
	// It also succeeds with another token.
	others[0].mustRunCluster(t, "votes", "join", tokenWord.FindString(one.mustRunCluster(t, "echo kvd1-", "create")))
	ctx := boundedContext(t)
	c := one.client(t)
	list := testkit.Value(c.MemberList(ctx))(t)
	for _, m := range list.Members {
		if m.IsLearner || !strings.HasPrefix(m.PeerURLs[0], "https://") || !strings.HasPrefix(m.ClientURLs[0], "https://") {
			t.Errorf("a member is %v", m)
		}
	}
	if len(list.Members) != 3 {
		t.Errorf("%d members", len(list.Members))
	}
	if status, err := c.AuthStatus(ctx); err != nil || !status.Enabled {
		t.Errorf("authentication is %v, %v", status, err)
	}
	all := testkit.Value(c.Get(ctx, "", clientv3.WithPrefix()))(t)
	if all.Count != 0 {
		t.Errorf("%d keys are visible", all.Count)
	}
	for _, port := range []string{one.peerPort, one.userPort} { // Both ports require a client certificate.
		conn, err := tls.Dial("tcp", "127.0.0.1:"+port, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{"http/1.1"}})
		if err == nil {
			conn.SetReadDeadline(time.Now().Add(testkit.Timeout))
			_, err = conn.Read(make([]byte, 1))
			conn.Close()
		}
		if err == nil || !strings.Contains(err.Error(), "certificate required") {
			t.Errorf("port %s without a certificate: %v", port, err)
		}
	}
	certifyWithParentCA(t, one, others...)
}

func TestCreateSecuresARunningMemberAndKeepsItsData(t *testing.T) {
	t.Parallel()
	one := newTestHost(t, "one")
	one.address = "127.0.0.2" // the address at which other hosts reach it
	settings := testkit.Read(t, one.file)
	plain, peers := "http://127.0.0.1:"+one.userPort, "http://127.0.0.1:"+one.peerPort
	present := fmt.Appendf(nil, "%sname = \"one\"\nlisten-client-urls = %q\nadvertise-client-urls = %[2]q\nlisten-peer-urls = %q\ninitial-advertise-peer-urls = %[3]q\n", settings, plain, peers)
	testkit.Must(t, os.WriteFile(one.file, present, 0o600))
	member := one.start(t)
	member.awaitLine(t, "ready to serve client requests")
	testkit.Value(dial(t, plain).Put(boundedContext(t), "greeting", "hello"))(t)
	wantExit(t, one.clusterCommand(t, "create"), 78, "listen-client-urls is")
	testkit.Must(t, os.WriteFile(one.file, []byte(settings), 0o600)) // Restore the default URLs.
	member.stop(t)
	wantExit(t, one.clusterCommand(t, "create"), 78, "a member that is not running; to keep the data, start the member")
	testkit.Must(t, os.WriteFile(one.file, present, 0o600))
	member = one.start(t)
	member.awaitLine(t, "ready to serve client requests")
	testkit.Must(t, os.WriteFile(one.file, []byte(settings), 0o600))
	one.mustRunCluster(t, startManually, "create")
	member.stop(t)
	wantExit(t, one.clusterCommand(t, "create"), 0, startManually)
	member = one.start(t)
	member.awaitLine(t, "ready to serve client requests")
	output := one.mustRunCluster(t, "TLS, authentication on", "create")
	token := tokenWord.FindString(output)
	one.wantGreeting(t)
	if conn, err := net.Dial("tcp", "127.0.0.1:"+one.userPort); err == nil {
		conn.Close()
		t.Error("the plaintext port is still open")
	}
	// The member has a history, so auto-compaction is only suggested.
	testkit.Contains(t, output, "Old revisions are kept")

	// The manual's way to keep local clients that have a password.
	member.stop(t)
	listen := `listen-client-urls = "https://127.0.0.2:` + one.userPort
	edited := strings.Replace(testkit.Read(t, one.clusterFile()), listen, listen+","+plain, 1)
	testkit.Must(t, os.WriteFile(one.clusterFile(), []byte(edited), 0o600))
	one.start(t).awaitLine(t, "ready to serve client requests")
	one.mustRunCluster(t, alreadySetUp, "create")
	if _, err := dial(t, plain).Get(boundedContext(t), "greeting"); !errors.Is(err, rpctypes.ErrUserEmpty) {
		t.Errorf("an anonymous read has returned the error %v", err)
	}
	two := newTestHost(t, "two")
	two.join(t, token)
	list := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t)
	for _, m := range list.Members {
		if !strings.HasPrefix(m.PeerURLs[0], "https://") {
			t.Errorf("%s is at %s", m.Name, m.PeerURLs)
		}
	}
}

func TestCreateEnablesCompactionOnAHostThatWasOnlyStarted(t *testing.T) {
	t.Parallel()
	h := newTestHost(t, "one")
	plain := "http://127.0.0.1:" + h.userPort
	launch(t, command(t, nil, "--config-file="+h.file, "--listen-client-urls="+plain, "--advertise-client-urls="+plain,
		"--listen-peer-urls=http://127.0.0.1:"+h.peerPort)).awaitLine(t, "ready to serve client requests")
	h.mustRunCluster(t, "Its clients will need TLS", "create")
	testkit.Contains(t, h.configText(t), `auto-compaction-retention = "1h"`)
}

// files lists the files in the host's directories.
func (h *testHost) files(t *testing.T) (all []string) {
	t.Helper()
	testkit.Must(t, filepath.WalkDir(h.dir, func(path string, _ fs.DirEntry, err error) error {
		all = append(all, strings.TrimPrefix(path, h.dir))
		return err
	}))
	return all
}

// callTokens sends a request to the member's HTTP endpoint for join tokens.
func (h *testHost) callTokens(t *testing.T, method, path, body string) (status int, response string) {
	t.Helper()
	status, text, err := apiclient.AskLocal(t.Context(), h.socket(), method, "/invitations"+path, json.RawMessage(cmp.Or(body, "null")))
	testkit.Must(t, err)
	return status, string(text)
}

func TestTokensAreCreatedListedAndRevoked(t *testing.T) {
	t.Parallel()
	one, _ := createCluster(t)
	if status, output := one.callTokens(t, "POST", "", `{"ttl":"1000h","uses":0}`); status != 400 || !strings.Contains(output, "1000h") || !strings.Contains(output, "number of token uses 0") {
		t.Errorf("%d %s", status, output)
	}
	status, output := one.callTokens(t, "POST", "", `{"ttl":"1h","uses":1}`)
	var made struct{ ID, Token string }
	testkit.Must(t, json.Unmarshal([]byte(output), &made))
	if _, listed := one.callTokens(t, "GET", "", ""); status != 200 || !strings.Contains(listed, made.ID) || strings.Contains(listed, "kvd1-") {
		t.Errorf("%d %s: the list is %s", status, output, listed)
	}
	if status, output := one.callTokens(t, "DELETE", "/"+made.ID, ""); status != 200 {
		t.Errorf("%d %s", status, output)
	}
	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "unknown token: it was revoked", "join", made.Token)
}

// killWhen runs a command and kills it as soon as a condition holds, unless it exits first.
func (h *testHost) killWhen(t *testing.T, when func() bool, args ...string) {
	t.Helper()
	p := launch(t, h.clusterCommand(t, args...))
	// Poll more often than testkit does.
	for limit := time.Now().Add(testkit.Timeout); !when() && !p.hasExited(); time.Sleep(100 * time.Microsecond) {
		if time.Now().After(limit) {
			t.Fatalf("%q never comes that far:\n%s", args, p.outputText())
		}
	}
	p.cmd.Process.Kill() // It may have exited already.
	p.status(t)
}

// has returns a function that reports whether a file exists in the data directory.
func (h *testHost) has(name string) func() bool {
	return func() bool {
		_, err := os.Stat(filepath.Join(h.data(), name))
		return err == nil
	}
}

// isConfigured reports whether the configuration file contains the cluster's settings.
func (h *testHost) isConfigured() bool {
	text, err := os.ReadFile(h.clusterFile())
	return err == nil && strings.Contains(string(text), "peer-cert-file")
}

func TestSetupResumesAfterInterruptionAtEveryStep(t *testing.T) {
	t.Parallel()
	one := newTestHost(t, "one")
	for _, step := range []func() bool{one.has("authority"), one.has("tls/member.key"), one.has("tls/client.crt"), one.has("tls/peer.crt"), one.isConfigured} {
		one.killWhen(t, step, "create")
	}
	one.mustRunCluster(t, startManually, "create")
	one.addConfig(t, "max-learners = 2\n")
	one.start(t).awaitLine(t, "ready to serve client requests")
	token := tokenWord.FindString(one.mustRunCluster(t, "echo kvd1-", "create"))
	if text := one.configText(t); strings.Count(text, "initial-cluster-token") != 1 || strings.Count(text, "initial-cluster-state") != 1 {
		t.Errorf("the configuration is %s", text)
	}

	hosts := map[string]*testHost{}
	for _, name := range []string{"two", "three"} {
		hosts[name] = newTestHost(t, name)
		hosts[name].addConfig(t, "max-learners = 2\n")
	}
	two, three := hosts["two"], hosts["three"]
	for _, step := range []func() bool{
		two.has("tls/member.key"), two.has("tls/client.crt"), two.has("tls/peer.crt"), two.has("kvd-rejoin.json"), two.isConfigured,
	} {
		two.killWhen(t, step, "join", token)
	}
	// Another host joins before this one starts.
	three.join(t, token)

	two.mustRunCluster(t, startManually, "join", token)
	member := two.start(t)
	two.awaitSocket(t)
	two.killWhen(t, func() bool { return true }, "join", token)
	member.signal(t, syscall.SIGKILL)
	member.status(t)
	testkit.Must(t, os.Remove(two.socket()))
	two.start(t)
	two.awaitSocket(t)
	two.mustRunCluster(t, "votes", "join", token)
	list := testkit.Value(one.client(t).MemberList(t.Context()))(t)
	if len(list.Members) != 3 {
		t.Errorf("the cluster is %v", list.Members)
	}
}

// certifyWithParentCA signs the cluster's CA with a parent CA, and checks that a client that trusts
// only the parent CA accepts all members.
func certifyWithParentCA(t *testing.T, one *testHost, all ...*testHost) {
	t.Helper()
	ca := testkit.NewCA(t, testkit.CommonName("Example Corp"))
	one.mustRunCluster(t, `Clients that trust "Example Corp" now accept the members`, "create", "--ca-cert="+ca.CertFile, "--ca-key="+ca.KeyFile)
	for _, h := range append(all, one) {
		testkit.Retry(t, "a handshake with "+h.name, func(context.Context) error {
			conn, err := tls.Dial("tcp", net.JoinHostPort(h.address, h.userPort), ca.ClientConfig())
			if err == nil {
				conn.Close()
			}
			return err
		})
	}
}

// certFlags issues a member certificate from an external CA, and returns the flags that select it.
func certFlags(ca *testkit.CA, options ...testkit.CertOption) []string {
	c := ca.Issue(rand.Text(), append([]testkit.CertOption{testkit.Hosts("kvd.example.com", "127.0.0.1")}, options...)...)
	return []string{"--ca-cert=" + ca.CertFile, "--cert=" + c.CertFile, "--key=" + c.KeyFile, "--member-hostname=kvd.example.com"}
}

func TestClusterRunsWithExternalCA(t *testing.T) {
	t.Parallel()
	c, one := testkit.NewCA(t), newTestHost(t, "one")
	for want, flags := range map[string][]string{
		"$ must be valid for this host's address, because other members connect to it: x509": certFlags(c, func(f *x509.Certificate) { f.IPAddresses = nil }),
		"does not match --member-hostname":                                                   certFlags(c, func(f *x509.Certificate) { f.DNSNames = nil }),
		"certificate has expired":                                                            certFlags(c, func(f *x509.Certificate) { f.NotAfter = time.Now().Add(-time.Minute) }),
		"incompatible key usage":                                                             certFlags(c, func(f *x509.Certificate) { f.ExtKeyUsage = f.ExtKeyUsage[:1] }),
		"signed by unknown authority":                                                        append(certFlags(testkit.NewCA(t)), "--ca-cert="+c.CertFile),
		"--key is required":                                                                  certFlags(c)[:2],
		"private key does not match":                                                         append(certFlags(c), "--key="+c.KeyFile),
		"--ca-key and --cert cannot be combined":                                             append(certFlags(c), "--ca-key="+c.KeyFile),
	} {
		want = strings.Replace(want, "$", strings.TrimPrefix(flags[1], "--cert="), 1)
		if status, output := one.runCluster(t, append([]string{"create"}, flags...)...); status != 78 || !strings.Contains(output, want) || one.isConfigured() {
			t.Errorf("want %q: status %d\n%s", want, status, output)
		}
	}
	flags := append([]string{"create"}, certFlags(c)...)
	one.mustRunCluster(t, startManually, flags...)
	one.start(t).awaitLine(t, "ready to serve client requests")
	token := tokenWord.FindString(one.mustRunCluster(t, "echo kvd1-", flags...))

	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "uses an external CA; specify --ca-cert", "join", token)
	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "is not trusted, so the token was not sent", append([]string{"join", token}, certFlags(testkit.NewCA(t))...)...)
	two := newTestHost(t, "two")
	joining := append([]string{"join", token}, certFlags(c)...)
	two.mustRunCluster(t, startManually, joining...)
	two.start(t)
	two.awaitSocket(t)
	two.mustRunCluster(t, "votes", joining...)
	status, text, err := apiclient.AskLocal(t.Context(), one.socket(), http.MethodPost, "/rotation", nil)
	testkit.Must(t, err)
	if status != http.StatusBadRequest || !strings.Contains(string(text), "this cluster does not issue certificates") {
		t.Errorf("a rotation is not rejected: %d %s", status, text)
	}
}
