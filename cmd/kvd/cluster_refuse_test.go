package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/internal/pki"
	"kvd/internal/testkit"
)

// wantRejectedUnchanged checks that a command fails and changes neither the host nor the cluster.
func wantRejectedUnchanged(t *testing.T, first, h *testHost, want string, args ...string) {
	t.Helper()
	before, text := h.files(t), h.configText(t)
	status, output := h.runCluster(t, args...)
	if status == 0 || !strings.Contains(output, want) {
		t.Errorf("%q: status %d, want %q in\n%s", args, status, want, output)
	}
	if after := h.files(t); !slices.Equal(before, after) || h.configText(t) != text {
		t.Errorf("%q: the command left %q, %s", args, after, h.configText(t))
	}
	list := testkit.Value(first.client(t).MemberList(t.Context()))(t)
	if len(list.Members) != 1 {
		t.Errorf("%q: the cluster has %v", args, list.Members)
	}
}

func TestRejectedJoinReportsReasonAndChangesNothing(t *testing.T) {
	t.Parallel()
	one, token := createCluster(t)
	other := "A"
	if token[len(token)-8] == 'A' {
		other = "B"
	}
	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "not a join token", "join", "hello")
	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "the token is incomplete", "join", token[:len(token)-4])
	wantRejectedUnchanged(t, one, newTestHost(t, "two"), "the token is incomplete", "join", token[:len(token)-8]+other+token[len(token)-7:])
	wantRejectedUnchanged(t, one, newTestHost(t, "one"), "a member named one already exists", "join", token)
	there := newTestHost(t, "two")
	member := launch(t, command(t, nil, flags(there.data())...))
	member.client(t)
	member.signal(t, syscall.SIGTERM) // After a kill, the database may or may not list the member yet.
	member.status(t)
	wantRejectedUnchanged(t, one, there, "contains the data of a single-member cluster that was bootstrapped on this host", "join", token)
	initialHost := newTestHost(t, "two")
	initialHost.mustRunCluster(t, startManually, "create")
	wantRejectedUnchanged(t, one, initialHost, "contains the certificates of another cluster", "join", token)
	contrary := newTestHost(t, "two")
	contrary.addConfig(t, "client-cert-auth = false\n")
	wantRejectedUnchanged(t, one, contrary, "client-cert-auth is \"false\", but must be \"true\"", "join", token)
}

func TestClusterCommandReportsAllErrorsAtOnce(t *testing.T) {
	t.Parallel()
	h := newTestHost(t, "a b")
	h.addConfig(t, "client-cert-auth = false\nlisten-peer-urls = \"http://127.0.0.1:1\"\n")
	before := h.files(t)
	status, output := runToExit(t, nil, "cluster", "join", "hello", "--config-file="+h.file, "--name=a b", "--address=here", "--peer-port=many", "--wait=long", "--client-port=0")
	for _, want := range []string{
		"not a join token", `"a b" is not a valid member name`, `"here" is not a valid host IP address`, "--peer-port: ", "--wait: ", "must be two different ports", "client-cert-auth is", "listen-peer-urls is",
	} {
		if !strings.Contains(output, want) {
			t.Errorf("%q is missing", want)
		}
	}
	if status != 78 || !slices.Equal(before, h.files(t)) {
		t.Errorf("status %d, %q\n%s", status, h.files(t), output)
	}
	for _, args := range [][]string{{"cluster", "join"}, {"cluster", "create", "x"}, {"cluster", "create", "--nonsense"}} {
		wantExit(t, command(t, nil, append(args, "--config-file="+h.file)...), 78)
	}
}

// The host tries to join at an address where something other than its cluster listens.
func TestJoinSendsNoSecretToUnrelatedListener(t *testing.T) {
	t.Parallel()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer l.Close()
	heard := make(chan []byte, 1)
	go func() {
		conn, err := l.Accept()
		if err != nil {
			heard <- nil
			return
		}
		defer conn.Close()
		hello := make([]byte, 1<<16)
		n, _ := conn.Read(hello) // The test also fails if nothing is read.
		conn.Write([]byte("HTTP/1.1 400 Bad Request\r\n\r\n"))
		more, _ := io.ReadAll(conn)
		heard <- append(hello[:n], more...)
	}()
	token := pki.Token{Addresses: []string{l.Addr().String()}}
	copy(token.Secret[:], "a secret of ours")
	h := newTestHost(t, "two-is-my-name")
	before, text := h.files(t), h.configText(t)
	wantExit(t, h.clusterCommand(t, "join", token.String()), 1)
	all := <-heard
	if !bytes.Contains(all, []byte(pki.Protocol)) || bytes.Contains(all, token.Secret[:]) || bytes.Contains(all, []byte(h.name)) || bytes.Contains(all, []byte(h.peerPort)) {
		t.Errorf("the listener received %q", all)
	}
	if after := h.files(t); !slices.Equal(before, after) || h.configText(t) != text {
		t.Errorf("the command left %q", after)
	}
}

func TestHostOverQuotaStaysLearnerAndBlocksNoWrites(t *testing.T) {
	t.Parallel()
	for _, quota := range []string{"quota-index-bytes", "quota-backend-bytes"} {
		t.Run(quota, func(t *testing.T) {
			t.Parallel()
			one, token := createCluster(t)
			c := one.client(t)
			for i := range 40 {
				testkit.Value(c.Put(boundedContext(t), fmt.Sprint(i, strings.Repeat("k", 50<<10)), ""))(t)
			}
			two := newTestHost(t, "two")
			small := quota + " = 1048576\n"
			two.addConfig(t, small)
			two.mustRunCluster(t, startManually, "join", token)
			member := two.start(t)
			two.awaitSocket(t)
			if status, output := two.runCluster(t, "join", token); status == 0 || !strings.Contains(output, "stays a learner") {
				t.Fatalf("status %d\n%s", status, output)
			}
			member.awaitLine(t, "is nearly full")
			all := testkit.Value(c.MemberList(boundedContext(t)))(t).Members
			learner := all[slices.IndexFunc(all, (*pb.Member).GetIsLearner)]
			if _, err := c.MemberPromote(boundedContext(t), learner.ID); !errors.Is(err, rpctypes.ErrMemberLearnerNotReady) {
				t.Errorf("the promotion returns %v", err)
			}
			testkit.Value(c.Put(boundedContext(t), "k", "v"))(t)

			testkit.Must(t, member.cmd.Process.Signal(syscall.SIGTERM))
			member.status(t)
			if _, err := c.MemberPromote(boundedContext(t), learner.ID); !errors.Is(err, rpctypes.ErrMemberLearnerNotReady) {
				t.Errorf("the promotion of a stopped learner returns %v", err)
			}
			testkit.Must(t, os.WriteFile(two.file, []byte(strings.Replace(testkit.Read(t, two.file), small, "", 1)), 0o600))
			two.start(t)
			two.awaitSocket(t)
			two.mustRunCluster(t, isMember, "join", token)
		})
	}
}
