package oracle

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// A Host runs a member from a configuration file, as the service does. It is set up with the commands that
// administrators use.
type Host struct {
	*Member // its process; nil before Launch

	Name                 string
	IP                   string // the address that it advertises; default: 127.0.0.1
	PeerPort, ClientPort string
	ConfigFile           string
	Wrapper              []string // as in Options; for "kvd cluster", too
	Server               Binary   // what Launch starts, and what runs "kvd cluster"; default: Kvd

	t   testing.TB
	dir string
}

// NewHost creates a host with additional lines in its configuration. Its files are in memory, so that a slow disk
// cannot delay the renewal of short-lived certificates.
func NewHost(t testing.TB, name string, lines ...string) *Host {
	t.Helper()
	dir, err := os.MkdirTemp("/dev/shm", "kvd-test-") //nolint:usetesting // TempDir is on a disk
	if err != nil {
		dir = t.TempDir()
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	h := &Host{
		Name: name, IP: "127.0.0.1", PeerPort: testkit.FreePort(t), ClientPort: testkit.FreePort(t),
		ConfigFile: filepath.Join(dir, "kvd.toml"), Server: Kvd(t), t: t, dir: dir,
	}
	lines = append([]string{
		fmt.Sprintf("data-dir = %q", h.DataFile("")), fmt.Sprintf("local-socket = %q", h.Socket()),
		fmt.Sprintf("system-users = [\"%d=root\"]", os.Getuid()),
	}, lines...)
	testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(strings.Join(lines, "\n")+"\n"), 0o600))
	return h
}

// DataFile is the path of a file in the data directory.
func (h *Host) DataFile(name string) string { return filepath.Join(h.dir, "data", name) }

// ClusterFile is the path of the drop-in file that "kvd cluster" writes.
func (h *Host) ClusterFile() string { return h.ConfigFile + ".d/cluster.toml" }

// Socket is the path of the member's local socket.
func (h *Host) Socket() string { return filepath.Join(h.dir, "s") }

// KvdCluster runs "kvd cluster …", which must succeed. It starts no member.
func (h *Host) KvdCluster(args ...string) string {
	h.t.Helper()
	out, err := h.TryKvdCluster(args...)
	if err != nil {
		h.t.Fatalf("%s: kvd cluster %q: %v\n%s", h.Name, args, err, out)
	}
	return out
}

// TryKvdCluster is like KvdCluster, but returns the error.
func (h *Host) TryKvdCluster(args ...string) (string, error) {
	h.t.Helper()
	command := slices.Concat(h.Wrapper, []string{h.Server.Path, "cluster"}, args, []string{
		"--config-file=" + h.ConfigFile, "--name=" + h.Name, "--address=" + h.IP,
		"--peer-port=" + h.PeerPort, "--client-port=" + h.ClientPort, "--no-start", "--yes",
	})
	return Binary{Name: "kvd", Path: command[0]}.run(h.t, append(Environment(), TimeoutEnv(args)...), command[1:])
}

// Kvctl runs kvctl as an administrator of the host.
func (h *Host) Kvctl(args ...string) (string, error) {
	h.t.Helper()
	return Kvctl(h.t).Run(h.t, append([]string{"--endpoints=unix://" + h.Socket(), "--dial-timeout=20s", "--command-timeout=50s"}, args...)...)
}

// MustKvctl is like Kvctl, but fails the test if the command fails.
func (h *Host) MustKvctl(args ...string) string {
	h.t.Helper()
	out, err := h.Kvctl(args...)
	if err != nil {
		h.t.Fatalf("%s: kvctl %q: %v\n%s", h.Name, args, err, out)
	}
	return out
}

// Launch starts the member, and does not wait for it.
func (h *Host) Launch() {
	h.t.Helper()
	h.Member = Launch(h.t, h.Server, Options{
		Name: h.Name, Proxy: ByFile, Args: []string{"--config-file=" + h.ConfigFile}, Wrapper: h.Wrapper,
		// Requests go through the local socket. Port 0 makes a client fail that ignores Connect.
		ClientURL: "http://localhost:0",
		Connect: func(ctx context.Context, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", h.Socket())
		},
	})
}

// CreateCluster bootstraps a cluster on the host. It returns the output of the command once the member serves with
// authentication enabled.
func (h *Host) CreateCluster() string {
	h.t.Helper()
	h.KvdCluster("create")
	h.Launch()
	h.WaitReady()
	return h.KvdCluster("create")
}

// JoinCluster makes the host a voter, and returns once it serves.
func (h *Host) JoinCluster(token string) {
	h.t.Helper()
	h.KvdCluster("join", token)
	h.Launch()
	testkit.Retry(h.t, "the local socket exists", func(context.Context) error { _, err := os.Stat(h.Socket()); return err })
	h.KvdCluster("join", token)
	h.WaitReady()
}
