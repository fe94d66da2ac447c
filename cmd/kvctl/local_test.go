package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/grpclog"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
	"kvd/internal/testkit/nettest"
)

func TestEndpointAndTLSFlagsTurnOffTheLocalSocket(t *testing.T) {
	for _, c := range []struct {
		args, environ []string
		want          bool
	}{
		{want: true},
		{args: []string{"--user=ann:pw", "-w", "json"}, want: true},
		{args: []string{"--endpoints=127.0.0.1:2379"}},
		{args: []string{"--cacert=ca.crt"}},
		{args: []string{"--insecure-transport=false"}},
		{environ: []string{"ETCDCTL_ENDPOINTS=127.0.0.1:2379"}},
		{environ: []string{"KVCTL_CERT=x"}},
	} {
		root := newRootCommand(&program{}, "")
		cmd := &cobra.Command{Use: "x", Run: func(cmd *cobra.Command, _ []string) {
			if _, err := fromEnvironment(cmd.InheritedFlags(), c.environ); err != nil {
				t.Fatal(err)
			}
			if got := wantsLocalMember(cmd.InheritedFlags()); got != c.want {
				t.Errorf("%v %v: %t", c.args, c.environ, got)
			}
		}}
		root.AddCommand(cmd)
		root.SetArgs(append([]string{"x"}, c.args...))
		testkit.Must(t, root.Execute())
	}
}

func TestDeniedLocalSocketHasAHint(t *testing.T) {
	dir, endpoint := t.TempDir(), nettest.ClosedPort(t)
	nettest.Greeter(t, "unix", filepath.Join(dir, apiclient.SocketName), "socket")
	testkit.Must(t, os.Chmod(filepath.Join(dir, apiclient.SocketName), 0))
	s := sessionForHints(&program{member: apiclient.LocalMember{Endpoint: endpoint, Dir: dir}})
	s.UseLocal = true
	err := nettest.OnOwnThread(func() error {
		_ = unix.Setfsuid(4711) // Root may open any file. For other users, this has no effect.
		_, err := s.DialContext(t.Context(), "tcp", endpoint)
		return err
	})
	if err == nil {
		t.Fatal("it is opened")
	}
	direct := s.hint(err)
	s.LastWarning.Record(err) // as the client library logs it
	for _, hint := range []string{direct, s.hint(context.DeadlineExceeded)} {
		if !strings.Contains(hint, filepath.Join(dir, apiclient.SocketName)+"); run this command with sudo") {
			t.Errorf("%v: %q", err, hint)
		}
	}
}

func TestUnmappedUnixUserGetsAHintAboutSystemUsers(t *testing.T) {
	dir := t.TempDir()
	endpoint, _ := nettest.Greeter(t, "tcp", "127.0.0.1:0", "port")
	s := sessionForHints(&program{member: apiclient.LocalMember{Endpoint: endpoint, Dir: dir}})
	s.UseLocal = true
	want := fmt.Sprintf("Unix user %d, which is not listed in the member's system-users setting; run this command with sudo, or use --user", os.Geteuid())
	if hint := s.hint(rpctypes.ErrUserEmpty); strings.Contains(hint, want) {
		t.Errorf("by the port: %q", hint)
	}
	nettest.Greeter(t, "unix", filepath.Join(dir, endpoint), "socket")
	if hint := s.hint(rpctypes.ErrUserEmpty); !strings.Contains(hint, want) {
		t.Errorf("by the socket: %q", hint)
	}
}

// In a cluster with the built-in CA, operators have no client certificate at hand. Access to the
// local socket must be enough to query the other members, too.
func TestLocalSocketProvidesTheCertificateForOtherMembers(t *testing.T) {
	f := &fake{name: "A"}
	calls := fakeetcd.New(f)

	pages := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/metrics" {
			fmt.Fprintf(w, "kvd_backup_last_timestamp_seconds{target=\"file:///b\"} %d\n", time.Now().Unix())
			return
		}
		calls.ServeHTTP(w, r)
	})
	member := httptest.NewUnstartedServer(pages)
	member.EnableHTTP2 = true
	var rejected atomic.Int32
	ca := testkit.NewCA(t)
	cert := ca.Issue("member")
	member.TLS = &tls.Config{Certificates: []tls.Certificate{cert.TLS}, ClientAuth: tls.RequestClientCert, VerifyConnection: func(c tls.ConnectionState) error {
		if len(c.PeerCertificates) == 0 {
			rejected.Add(1)
			return errors.New("no certificate")
		}
		return nil
	}}
	member.StartTLS()
	defer member.Close()
	f.ends = []string{member.URL}

	dir := t.TempDir()
	files := apiclient.HostFiles{Key: cert.KeyFile, Certificate: cert.CertFile, Authorities: ca.CertFile, PeerCertificate: cert.CertFile, PeerAuthorities: ca.CertFile}

	serveLocalSocket(t, dir, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/kvd/cluster/files" {
			_ = json.NewEncoder(w).Encode(files) // A failed write makes the test fail.
			return
		}
		pages(w, r)
	}))

	here := "unix://" + filepath.Join(dir, apiclient.SocketName)
	for command, want := range map[string]string{
		"status":                    "up to date, file:///b",
		"doctor":                    "linearizable reads take at most",
		"defrag --cluster":          "Finished defragmenting etcd member[" + member.URL,
		"endpoint health --cluster": member.URL + " is healthy",
		"endpoint hashkv --cluster": member.URL + ", 3456789012",
		"endpoint status --cluster": member.URL + ", ",
	} {
		args := append([]string{"--endpoints=" + here}, strings.Fields(command)...)
		if r := runWith(nil, "", args); !strings.Contains(r.out, want) || strings.Contains(r.out, "no response") {
			t.Errorf("%s: status %d\n%s%s", command, r.code, r.out, r.errs)
		}
	}
	newHost(t)
	for _, e := range []string{here, "unix:" + filepath.Join(dir, apiclient.SocketName)} {
		r := runWith(nil, "", []string{"support", "-o", "-", "--config-file=kvd.toml", "--command-timeout=1m", "--endpoints=" + e})
		files := testkit.Unpack(t, []byte(r.out))
		found := map[string]int{}
		for name := range files {
			found[filepath.Base(name)]++
		}
		if found["status.json"] != 2 || found["metrics.txt"] != 2 { // from the socket and from the member's URL
			t.Errorf("support through %s is incomplete:\n%s", e, files["CONTENTS"])
		}
	}
	if n := rejected.Load(); n > 0 {
		t.Errorf("the member refused and logged %d connections without a certificate", n)
	}
}

func serveLocalSocket(t *testing.T, dir string, handler http.Handler) {
	socket := httptest.NewUnstartedServer(handler)
	socket.Listener.Close()
	socket.Listener = testkit.Value(net.Listen("unix", filepath.Join(dir, apiclient.SocketName)))(t)
	socket.Config.Protocols = new(http.Protocols)
	socket.Config.Protocols.SetHTTP1(true)
	socket.Config.Protocols.SetUnencryptedHTTP2(true)
	socket.Start()
	t.Cleanup(socket.Close)
}

func TestOnlyHarmlessLocalCommandsWorkWhileTheEndpointsAreDown(t *testing.T) {
	dir := t.TempDir()
	member := &fake{name: "A", ends: []string{"http://" + testkit.FreeAddress(t)}}
	serveLocalSocket(t, dir, fakeetcd.New(member).WithPages(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "null")
	})))
	environ := withLongTimeouts([]string{"ETCDCTL_ENDPOINTS=" + testkit.FreeAddress(t)}, nil)
	for code, commands := range map[int][]string{
		0: {"ui", "cluster invite", "cluster invitations", "cluster certificates", "cluster authority", "cluster rotate --status"},
		cli.ExitBadArgs: {
			"cluster revoke app", "cluster uninvite 1", "cluster rotate", "cluster rotate --finish --yes", "cluster authority --signers=one",
			"client-certificate app --dir " + t.TempDir(), "cluster certificates --export " + t.TempDir(),
		},
	} {
		for _, command := range commands {
			var errs strings.Builder
			p := &program{
				in: strings.NewReader(""), out: io.Discard, errs: &errs, environ: environ,
				grpcLog: func(grpclog.LoggerV2) {}, member: apiclient.LocalMember{Dir: dir},
			}
			if got := p.execute(strings.Fields(command)); got != code || strings.Count(errs.String(), "cannot confirm") != 1 {
				t.Errorf("%s: exit code %d, want %d and one message:\n%s", command, got, code, &errs)
			}
		}
	}
}
