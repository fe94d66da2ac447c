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
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// namespacePrefix begins the names of network namespaces. The ID of the process that made them follows.
const namespacePrefix = "kvd-test-"

var networks atomic.Int64 // numbers the networks of this process

// A Network is a set of network namespaces, one for each host, and a bridge in one more namespace.
// Nothing of it is in the namespace of this process. A client enters the namespace of its member, so
// a fault between members does not affect it.
//
// The network is removed with the test, or by the next NewNetwork if this process is killed.
type Network struct {
	Hosts []*Namespace // in the order in which they were added; methods take an index into it

	t      testing.TB
	prefix string
	hub    string          // the namespace of the bridge
	cuts   map[[2]int]bool // by sender and receiver
}

// NewNetwork returns a network without hosts. It skips the test if it cannot create namespaces.
func NewNetwork(t testing.TB) *Network {
	t.Helper()
	testkit.Need(t, "iproute2, nftables, util-linux", "ip", "tc", "nft", "nsenter")
	testkit.RequireRoot(t)
	for _, left := range Orphans(NamespacePath(namespacePrefix)) {
		removeNamespace(filepath.Base(left))
	}
	prefix := fmt.Sprintf("%s%d-%d-", namespacePrefix, os.Getpid(), networks.Add(1))
	n := &Network{t: t, prefix: prefix, hub: prefix + "hub", cuts: map[[2]int]bool{}}
	if out, err := exec.Command("ip", "netns", "add", n.hub).CombinedOutput(); err != nil {
		t.Skipf("network namespaces cannot be made here: %v: %s", err, out)
	}
	t.Cleanup(func() { removeNamespace(n.hub) })
	IP(t, n.hub, "link", "add", "bridge", "up", "type", "bridge")
	return n
}

// NewNetworkOf returns a network with a host for each member of a cluster, at MemberAddress on eth0.
func NewNetworkOf(t testing.TB, members int) *Network {
	t.Helper()
	n := NewNetwork(t)
	for i := range members {
		n.Join(memberName(i), "eth0", MemberAddress(i))
	}
	return n
}

// MemberAddress returns the IP address of member i in a Network.
func MemberAddress(i int) string { return fmt.Sprintf("10.77.0.%d", i+1) }

// Add adds a host that has only a loopback device.
func (n *Network) Add(host string) *Namespace {
	n.t.Helper()
	ns := &Namespace{Name: n.prefix + host, host: host}
	testkit.Output(n.t, "ip", "netns", "add", ns.Name)
	n.t.Cleanup(func() { removeNamespace(ns.Name) })
	IP(n.t, ns.Name, "link", "set", "lo", "up")
	n.Hosts = append(n.Hosts, ns)
	return ns
}

// Join is like Add, and also connects a device with the given address to the bridge.
func (n *Network) Join(host, device, address string) *Namespace {
	n.t.Helper()
	ns := n.Add(host)
	ns.Address = address
	IP(n.t, n.hub, "link", "add", host, "up", "master", "bridge", "type", "veth", "peer", "name", device, "netns", ns.Name)
	SetAddress(n.t, ns.Name, device, address)
	return ns
}

// A Namespace is the network namespace of a host.
type Namespace struct {
	Name    string
	Address string // empty if the host has only a loopback device

	host string // also the name of its port on the bridge
}

// Place changes the options of a member so that it runs in the namespace, on the standard ports.
func (ns *Namespace) Place(o *Options) {
	o.ClientURL = "http://" + ns.Address + ":2379"
	o.PeerURL = "http://" + ns.Address + ":2380"
	o.Wrapper = ns.Enter()
	o.Connect = ns.Connect
}

// Enter returns a command that runs its arguments in the namespace.
func (ns *Namespace) Enter() []string {
	return []string{"nsenter", "--net=" + NamespacePath(ns.Name), "--"}
}

// Connect opens a TCP connection from the namespace to a numeric address.
func (ns *Namespace) Connect(ctx context.Context, address string) (conn net.Conn, err error) {
	err = ns.Within(func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, "tcp4", address)
		return err
	})
	return conn, err
}

// Within calls do on a thread that is in the namespace.
func (ns *Namespace) Within(do func() error) error {
	// A thread that cannot return to this process's namespace stays locked, and ends with its goroutine.
	done := make(chan error, 1)
	go func() { done <- ns.within(do) }()
	return <-done
}

func (ns *Namespace) within(do func() error) error {
	target, err := os.Open(NamespacePath(ns.Name))
	if err != nil {
		return err
	}
	defer target.Close()
	runtime.LockOSThread()
	home, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer home.Close()
	if err := unix.Setns(int(target.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter %s: %w", ns.Name, err)
	}
	err = do()
	if back := unix.Setns(int(home.Fd()), unix.CLONE_NEWNET); back != nil {
		return errors.Join(err, back)
	}
	runtime.UnlockOSThread()
	return err
}

// SetAddress replaces the addresses of a device with one address of a /24 network, and brings the device up.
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
	_ = exec.Command("ip", "netns", "del", name).Run() // If this fails, the next NewNetwork removes it.
}

// Orphans returns the paths "PREFIX<pid>-…" whose process has exited.
func Orphans(prefix string) []string {
	all, _ := filepath.Glob(prefix + "*") // the pattern is well formed
	return slices.DeleteFunc(all, func(path string) bool {
		var pid int
		_, err := fmt.Sscanf(strings.TrimPrefix(path, prefix), "%d-", &pid)
		return err != nil || !errors.Is(syscall.Kill(pid, 0), syscall.ESRCH)
	})
}

// ServeDNS runs dnsmasq with the given options, and returns the Options.Wrapper that makes a server use it. It
// needs root.
func ServeDNS(t testing.TB, records ...string) (under []string) {
	t.Helper()
	program, err := exec.LookPath("dnsmasq")
	if err != nil {
		if program, err = exec.LookPath("/usr/sbin/dnsmasq"); err != nil {
			t.Skip("dnsmasq is not installed; Debian's package is dnsmasq-base")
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
