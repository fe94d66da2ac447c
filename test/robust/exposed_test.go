package robust

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The member listens on all addresses of its own network namespace. The test connects through a Unix socket.
func TestAuthenticationRejectsExposedPlaintextPorts(t *testing.T) {
	t.Parallel()
	n := oracle.NewNetworkOf(t, 1)
	socket := filepath.Join(t.TempDir(), "s")
	const plain, loopback = "http://0.0.0.0:2379", "http://127.0.0.1:2379"
	begin := func(data, listen string, more ...string) *oracle.Member {
		return oracle.Launch(t, oracle.Kvd(t), oracle.Options{
			DataDir: data, ClientURL: "http://127.0.0.1:2379", PeerURL: "http://127.0.0.1:2380",
			Wrapper: []string{"ip", "netns", "exec", n.Hosts[0].Name},
			Connect: func(ctx context.Context, _ string) (net.Conn, error) {
				return new(net.Dialer).DialContext(ctx, "unix", socket)
			},
			Args: append([]string{fmt.Sprintf("--listen-client-urls=%s,unix://%s", listen, socket)}, more...),
		})
	}
	enable := func(m *oracle.Member) error {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := pb.NewAuthClient(m.Dial()).AuthEnable(ctx, &pb.AuthEnableRequest{})
		return err
	}
	const warning = "listening in plaintext on a non-loopback address"

	m := begin("", plain)
	m.WaitReady()
	m.WaitLog(warning)
	users := pb.NewAuthClient(m.Dial())
	testkit.Value(users.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "x"}))(t)
	testkit.Value(users.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))(t)
	if err := enable(m); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("with a plain port: %v", err)
	}
	data := m.DataDir
	m.Stop()

	m = begin(data, plain, "--allow-insecure-listen")
	m.WaitReady()
	if strings.Contains(m.Log(), warning) {
		t.Error("it warns of what was allowed")
	}
	if err := enable(m); err != nil {
		t.Errorf("allowed: %v", err)
	}
	m.Stop()

	m = begin(data, plain)
	m.WantFailure(t, 78, "allow-insecure-listen")

	m = begin(data, loopback)
	m.WaitReady()
	m.Stop()
}
