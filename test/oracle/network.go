package oracle

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// namespacePrefix begins the names of network namespaces. The ID of the process that made them follows.
const namespacePrefix = "kvd-test-"

var networks atomic.Int64 // numbers those of this process

// A Network is network namespaces that a bridge joins, in one more. Nothing of it is in the namespace of
// this process. It is gone with the test, or with the next Network if this process is killed.
type Network struct {
	Hub string // the namespace of the bridge

	t      testing.TB
	prefix string
}

// NewNetwork makes the bridge, or skips the test where that is not allowed.
func NewNetwork(t testing.TB) *Network {
	t.Helper()
	testkit.Need(t, "iproute2", "ip")
	testkit.RequireRoot(t)
	for _, left := range Orphans(NamespacePath(namespacePrefix)) {
		removeNamespace(filepath.Base(left))
	}
	n := &Network{t: t, prefix: fmt.Sprintf("%s%d-%d-", namespacePrefix, os.Getpid(), networks.Add(1))}
	n.Hub = n.prefix + "hub"
	if out, err := exec.Command("ip", "netns", "add", n.Hub).CombinedOutput(); err != nil {
		t.Skipf("network namespaces cannot be made here: %v: %s", err, out)
	}
	t.Cleanup(func() { removeNamespace(n.Hub) })
	IP(t, n.Hub, "link", "add", "bridge", "up", "type", "bridge")
	return n
}

// Add makes the namespace of a host, with nothing but loopback, and returns its name.
func (n *Network) Add(host string) (namespace string) {
	n.t.Helper()
	namespace = n.prefix + host
	testkit.Output(n.t, "ip", "netns", "add", namespace)
	n.t.Cleanup(func() { removeNamespace(namespace) })
	IP(n.t, namespace, "link", "set", "lo", "up")
	return namespace
}

// Join is Add with a device that has an address on the bridge. The bridge's port has the name of the host.
func (n *Network) Join(host, device, address string) (namespace string) {
	n.t.Helper()
	namespace = n.Add(host)
	IP(n.t, n.Hub, "link", "add", host, "up", "master", "bridge", "type", "veth", "peer", "name", device, "netns", namespace)
	SetAddress(n.t, namespace, device, address)
	return namespace
}

// SetAddress gives a device an address of a /24 in place of those that it had, and brings it up.
func SetAddress(t testing.TB, namespace, device, address string) {
	t.Helper()
	IP(t, namespace, "-4", "address", "flush", "dev", device)
	IP(t, namespace, "address", "add", address+"/24", "dev", device)
	IP(t, namespace, "link", "set", device, "up")
}

// IP runs ip(8) in a namespace.
func IP(t testing.TB, namespace string, args ...string) {
	t.Helper()
	testkit.Output(t, "ip", append([]string{"-n", namespace}, args...)...)
}

// NamespacePath returns the file by which a namespace is entered.
func NamespacePath(namespace string) string { return "/run/netns/" + namespace }

func removeNamespace(name string) {
	_ = exec.Command("ip", "netns", "del", name).Run() // else the next Network does
}

// Orphans returns the paths "PREFIX<pid>-…" whose process has ended.
func Orphans(prefix string) []string {
	all, _ := filepath.Glob(prefix + "*") // the pattern is well formed
	return slices.DeleteFunc(all, func(path string) bool {
		var pid int
		_, err := fmt.Sscanf(strings.TrimPrefix(path, prefix), "%d-", &pid)
		return err != nil || !errors.Is(syscall.Kill(pid, 0), syscall.ESRCH)
	})
}

// ServeNames runs dnsmasq with the given options, and returns the Options.Under that makes a server use it. It needs root.
func ServeNames(t testing.TB, records ...string) (under []string) {
	t.Helper()
	program, err := exec.LookPath("dnsmasq")
	if err != nil {
		if program, err = exec.LookPath("/usr/sbin/dnsmasq"); err != nil {
			t.Skip("dnsmasq is not there; Debian's package is dnsmasq-base")
		}
	}
	address := net.IPv4(127, byte(1+rand.IntN(254)), byte(1+rand.IntN(254)), byte(1+rand.IntN(254))).String()
	process := exec.Command(program, append([]string{
		"--keep-in-foreground", "--user=root", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/", "--pid-file=",
		"--listen-address=" + address, "--bind-interfaces", "--port=53",
	}, records...)...)
	process.Stderr = os.Stderr
	testkit.Must(t, process.Start())
	t.Cleanup(func() {
		_ = process.Process.Kill()
		_ = process.Wait()
	})
	testkit.Retry(t, "dnsmasq listens", func(ctx context.Context) error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(address, "53"))
		if err == nil {
			conn.Close()
		}
		return err
	})
	resolv := filepath.Join(t.TempDir(), "resolv.conf")
	testkit.Must(t, os.WriteFile(resolv, fmt.Appendf(nil, "nameserver %s\n", address), 0o644))
	return []string{"unshare", "--mount", "/bin/sh", "-c", `mount --bind "` + resolv + `" /etc/resolv.conf && exec "$0" "$@"`}
}
