package main

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sys/unix"

	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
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
