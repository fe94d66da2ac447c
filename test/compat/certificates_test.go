package compat

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// longTimeouts let etcdctl wait for a member on a busy machine.
var longTimeouts = []string{"--dial-timeout=20s", "--command-timeout=50s"}

// retryCommand runs a command until it succeeds, and returns what it printed then.
func retryCommand(t *testing.T, what string, run func() (string, error)) (out string) {
	t.Helper()
	testkit.Retry(t, what, func(context.Context) (err error) {
		if out, err = run(); err != nil {
			err = fmt.Errorf("%w\n%s", err, out)
		}
		return err
	})
	return out
}

// clientWarning matches the line that etcd's client logs when it retries a request.
var clientWarning = regexp.MustCompile(`(?m)^\{"level":"warn".*\n`)

// flagsFor returns the flags that are printed below a heading.
func flagsFor(t *testing.T, said, heading string) []string {
	t.Helper()
	_, rest, found := strings.Cut(said, heading)
	if !found {
		t.Fatalf("nothing of %q in\n%s", heading, said)
	}
	rest, _, _ = strings.Cut(strings.TrimSpace(rest), "\n\n")
	return regexp.MustCompile(`--[^ \n]+`).FindAllString(rest, -1)
}

// etcd and etcdctl join a cluster that has the built-in CA, using the flags that are printed.
func TestEtcdMemberJoinsWithExportedCertificates(t *testing.T) {
	t.Parallel()
	h := oracle.NewHost(t, "one")
	h.CreateCluster()
	port, clients, files := testkit.FreePort(t), testkit.FreePort(t), filepath.Join(t.TempDir(), "four")
	export := []string{"cluster", "certificates", "--export=" + files, "--name=four", "--host=127.0.0.1"}
	if said, err := h.Kvctl(export...); err == nil || !strings.Contains(said, "add it first") {
		t.Errorf("files for a name that is not a member: %v\n%s", err, said)
	}
	h.MustKvctl("member", "add", "four", "--peer-urls=https://127.0.0.1:"+port)
	said := h.MustKvctl(export...)
	oracle.Launch(t, oracle.Etcd(t), oracle.Options{Name: "four", Proxy: oracle.ByFile, Args: append(flagsFor(t, said, "etcd, as member four:"),
		"--name=four", "--data-dir="+filepath.Join(t.TempDir(), "data"), "--initial-cluster-state=existing",
		"--initial-cluster=one=https://127.0.0.1:"+h.PeerPort+",four=https://127.0.0.1:"+port,
		"--listen-peer-urls=https://127.0.0.1:"+port, "--initial-advertise-peer-urls=https://127.0.0.1:"+port,
		"--listen-client-urls=https://127.0.0.1:"+clients, "--advertise-client-urls=https://127.0.0.1:"+clients)})
	etcdctl := func(args ...string) (string, error) {
		return oracle.Etcdctl(t).Run(t, slices.Concat(flagsFor(t, said, "etcdctl, as root:"), args, longTimeouts)...)
	}
	retryCommand(t, "etcdctl writes", func() (string, error) { return etcdctl("put", "a", "1") })
	got := retryCommand(t, "etcdctl reads", func() (string, error) { return etcdctl("get", "a", "--print-value-only") })
	if clientWarning.ReplaceAllString(got, "") != "1\n" {
		t.Errorf("etcdctl reads %q", got)
	}
	retryCommand(t, "the status shows both members", func() (string, error) {
		said, err := h.Kvctl("status")
		if err == nil && !strings.Contains(said, "healthy: 2 of 2 voters are up") {
			err = fmt.Errorf("not both")
		}
		return said, err
	})
	if said := h.MustKvctl("doctor"); !strings.Contains(said, "2 members have identical data") {
		t.Errorf("the doctor has not compared the data:\n%s", said)
	}
	if said := h.MustKvctl("cluster", "certificates"); !strings.Contains(said, "user root") || !strings.Contains(said, "four") {
		t.Errorf("the certificates are\n%s", said)
	}
}

// A client connects with the files that were written for it.
func TestAClientCertificateAuthenticatesItsUser(t *testing.T) {
	t.Parallel()
	h := oracle.NewHost(t, "one")
	h.CreateCluster()
	dir := filepath.Join(t.TempDir(), "pki")
	make := []string{"client-certificate", "kube", "--for=kubernetes", "--dir=" + dir}
	said := h.MustKvctl(make...)
	for _, want := range []string{"--etcd-servers=https://127.0.0.1:" + h.ClientPort, "--etcd-cafile=" + dir + "/ca.crt", "--etcd-certfile=" + dir + "/kube.crt", "--etcd-keyfile=" + dir + "/kube.key", "\n  auto-compaction-retention = "} {
		if !strings.Contains(said, want) {
			t.Errorf("no %s in\n%s", want, said)
		}
	}
	calls := func(args ...string) (string, error) {
		return oracle.Etcdctl(t).Run(t, slices.Concat([]string{"--endpoints=https://127.0.0.1:" + h.ClientPort, "--cacert=" + dir + "/ca.crt", "--cert=" + dir + "/kube.crt", "--key=" + dir + "/kube.key"}, args, longTimeouts)...)
	}
	if said, err := calls("put", "/registry/a", "1"); err != nil {
		t.Errorf("its keys: %v %s", err, said)
	}
	if said, err := calls("put", "other", "1"); err == nil || !strings.Contains(said, "permission denied") {
		t.Errorf("other keys: %v %s", err, said)
	}
	secure, err := transport.TLSInfo{CertFile: dir + "/kube.crt", KeyFile: dir + "/kube.key", TrustedCAFile: dir + "/ca.crt"}.ClientConfig()
	testkit.Must(t, err)
	checkKubernetesCalls(t, oracle.NewClient(t, clientv3.Config{Endpoints: []string{"https://127.0.0.1:" + h.ClientPort}, TLS: secure}))
	key := testkit.Value(os.ReadFile(dir + "/kube.key"))(t)
	if said := h.MustKvctl(make...); strings.Contains(said, "already exists") { // renews it
		t.Errorf("a renewal warns:\n%s", said)
	}
	again, err := os.ReadFile(dir + "/kube.key")
	if err != nil || !bytes.Equal(key, again) {
		t.Errorf("the key changes: %v", err)
	}
	files, err := os.ReadDir(dir)
	if err != nil || len(files) != 3 {
		t.Errorf("%v, %v", files, err)
	}
	for _, f := range files {
		if info, err := f.Info(); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: %v, %v", f.Name(), info.Mode(), err)
		}
	}
	if said, err := calls("put", "/registry/a", "2"); err != nil {
		t.Errorf("by the renewed one: %v %s", err, said)
	}
	encrypts := filepath.Join(t.TempDir(), "systemd-creds")
	testkit.WriteProgram(t, encrypts, "#!/bin/sh\necho \"$@\"\nwc -c\n")
	cmd := exec.CommandContext(t.Context(), oracle.Kvctl(t).Path, "--endpoints=unix://"+h.Socket(), "client-certificate", "app", "--systemd", "--dir="+dir)
	cmd.Env = []string{"PATH=" + filepath.Dir(encrypts) + ":" + os.Getenv("PATH")}
	if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), "LoadCredentialEncrypted=app.key:"+dir+"/app.key.cred\n") {
		t.Errorf("as a credential: %v %s", err, out)
	}
	if sealed, err := os.ReadFile(dir + "/app.key.cred"); err != nil || !strings.HasPrefix(string(sealed), "encrypt --tpm2-pcrs= --name=app.key - -\n2") {
		t.Errorf("%v: systemd was asked for %s", err, sealed)
	}
	if said, err := h.Kvctl("client-certificate", "a/b", "--ttl=-1s", "--for=x"); err == nil || strings.Count(said, "\n") < 3 {
		t.Errorf("bad input: %v\n%s", err, said)
	}
}

// The certificates are issued in an order that differs from the documented one.
func TestCertificatesAreListedAndSelectedByStateAsDocumented(t *testing.T) {
	t.Parallel()
	testkit.Need(t, "jq", "jq")
	h := oracle.NewHost(t, "one")
	h.CreateCluster()
	issue := func(user, dir, ttl string) (serial string) {
		h.MustKvctl("client-certificate", user, "--dir="+dir, "--ttl="+ttl)
		block, _ := pem.Decode([]byte(testkit.Read(t, filepath.Join(dir, user+".crt"))))
		return testkit.Value(x509.ParseCertificate(block.Bytes))(t).SerialNumber.Text(16)
	}
	revoked := issue("alice", t.TempDir(), "100h")
	h.MustKvctl("cluster", "revoke", revoked)
	dir := t.TempDir()
	replaced, late, early := issue("app", dir, "200h"), issue("app", dir, "400h"), issue("app", t.TempDir(), "300h")
	want := []string{issue("alice", t.TempDir(), "500h"), early, late, replaced, revoked}
	serials := regexp.MustCompile(strings.Join(want, "|"))
	for _, format := range []string{"simple", "json"} {
		if list := h.MustKvctl("cluster", "certificates", "-w", format); !slices.Equal(serials.FindAllString(list, -1), want) {
			t.Errorf("want the order %q:\n%s", want, list)
		}
	}

	_, recipe, _ := strings.Cut(testkit.Read(t, "../../docs/guides/built-in-ca.md"), "```sh\nkvctl cluster certificates")
	recipe, _, _ = strings.Cut(recipe, "```")
	got := testkit.Output(t, "sh", "-c", `"$0" "$1" cluster certificates`+recipe, oracle.Kvctl(t).Path, "--endpoints=unix://"+h.Socket())
	if strings.TrimSpace(got) != replaced {
		t.Errorf("the manual's command selects %q, want %s", got, replaced)
	}
}

// kvctl runs on a host of production, whose local socket is at the default path in a private mount namespace.
func TestLocalCommandsRejectTheEndpointsOfAnotherCluster(t *testing.T) {
	t.Parallel()
	testkit.RequireRoot(t)
	production, staging := oracle.NewHost(t, "production"), oracle.NewHost(t, "staging")
	dir := t.TempDir()
	for _, h := range []*oracle.Host{production, staging} {
		h.CreateCluster()
		h.MustKvctl("client-certificate", "app", "--dir="+dir) // Only staging's files remain.
	}
	run := func(endpoint string, args ...string) (string, error) {
		const onHost = `mount -t tmpfs tmpfs /run && mkdir /run/kvd && ln -s "$0" /run/kvd/kvd.sock && exec "$@"`
		return oracle.Binary{Name: "kvctl", Path: "unshare"}.Run(t, append([]string{
			"--mount", "sh", "-c", onHost, production.Socket(), oracle.Kvctl(t).Path, "--endpoints=https://" + endpoint,
			"--cacert=" + dir + "/ca.crt", "--cert=" + dir + "/app.crt", "--key=" + dir + "/app.key", "cluster",
		}, args...)...)
	}
	for _, host := range []string{"127.0.0.1:", "localhost:", "0.0.0.0:"} {
		if output, err := run(host+production.ClientPort, "certificates"); err != nil {
			t.Errorf("production's own endpoint is rejected: %s", output)
		}
	}
	if output, err := run("127.0.0.1:"+staging.ClientPort, "revoke", "app"); err == nil || !strings.Contains(output, "belongs to cluster") {
		t.Errorf("a revocation with staging's endpoint: %v: %s", err, output)
	}
}
