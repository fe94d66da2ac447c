package robust

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A network is one network namespace for each member, joined by a bridge in
// one more, or by a wire. Nothing of it is in the namespace of this process:
// clients step into a member's own, so that what is cut between members does
// not touch them.
type network struct {
	t      testing.TB
	hub    string // the namespace of the bridge
	spaces []*space
	wire   *wire // nil: a bridge
	cuts   map[[2]int]bool
}

// A space is a member's namespace.
type space struct {
	name, address string
	handle        *os.File
}

// newNetwork makes namespaces for so many members.
func newNetwork(t testing.TB, members int) *network {
	t.Helper()
	return makeNetwork(t, members, nil)
}

func makeNetwork(t testing.TB, members int, w *wire) *network {
	t.Helper()
	testkit.Need(t, "iproute2, nftables, util-linux", "tc", "nft", "nsenter")
	bridge := oracle.NewNetwork(t)
	n := &network{t: t, hub: bridge.Hub, wire: w, cuts: map[[2]int]bool{}}
	for i := range members {
		s, host := &space{address: fmt.Sprintf("10.77.0.%d", i+1)}, fmt.Sprintf("m%d", i+1)
		if w == nil {
			s.name = bridge.Join(host, "eth0", s.address)
		} else {
			s.name = bridge.Add(host)
		}
		s.handle = testkit.Value(os.Open(oracle.NamespacePath(s.name)))(t)
		t.Cleanup(func() { s.handle.Close() })
		if w != nil {
			w.join(t, s)
			oracle.SetAddress(t, s.name, "eth0", s.address)
		}
		n.nft(s, "add table inet cut\nadd chain inet cut in { type filter hook input priority 0; }\n")
		n.spaces = append(n.spaces, s)
	}
	return n
}

// nft runs a script in a namespace, all of it or none.
func (n *network) nft(s *space, script string) {
	n.t.Helper()
	args := append(s.enter(), "nft", "-f", "-")
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdin = strings.NewReader(script)
	if out, err := cmd.CombinedOutput(); err != nil {
		n.t.Fatalf("nft %q: %v: %s", script, err, out)
	}
}

// enter is a command that runs another in the namespace.
func (s *space) enter() []string {
	return []string{"nsenter", "--net=" + oracle.NamespacePath(s.name), "--"}
}

// place says where a member lives.
func (n *network) place(i int, o *oracle.Options) {
	s := n.spaces[i]
	o.ClientURL, o.PeerURL = "http://"+s.address+":2379", "http://"+s.address+":2380"
	o.Under, o.Connect = s.enter(), s.connect
}

// connect opens a connection from inside the namespace.
func (s *space) connect(ctx context.Context, address string) (conn net.Conn, err error) {
	done := make(chan error, 1)
	go func() {
		done <- s.within(func() error {
			conn, err = new(net.Dialer).DialContext(ctx, "tcp4", address)
			return err
		})
	}()
	err = <-done
	return conn, err
}

// within calls a function on a thread that is in the namespace. It is not for
// the test's own goroutine: a thread that cannot come back ends with the
// goroutine.
func (s *space) within(do func() error) error {
	runtime.LockOSThread()
	home, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer home.Close()
	if err := unix.Setns(int(s.handle.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter %s: %w", s.name, err)
	}
	err = do()
	if back := unix.Setns(int(home.Fd()), unix.CLONE_NEWNET); back != nil {
		return errors.Join(err, back)
	}
	runtime.UnlockOSThread()
	return err
}

// cut drops what goes from one member to another, each pair one way.
func (n *network) cut(pairs ...[2]int) {
	n.t.Helper()
	for _, p := range pairs {
		n.cuts[p] = true
	}
	n.apply()
}

// split cuts all ways between the sides.
func (n *network) split(sides ...[]int) {
	n.t.Helper()
	for i, one := range sides {
		for j, other := range sides {
			if i == j {
				continue
			}
			for _, from := range one {
				for _, to := range other {
					n.cuts[[2]int{from, to}] = true
				}
			}
		}
	}
	n.apply()
}

// A device is the sending end of a link.
type device struct{ namespace, name string }

// downlink is the bridge's port to a member.
func (n *network) downlink(i int) device { return device{n.hub, fmt.Sprintf("m%d", i+1)} }

// uplink is the device through which a member sends.
func (n *network) uplink(i int) device { return device{n.spaces[i].name, "eth0"} }

// tc changes or shows the queue of a device, and returns the output.
func (n *network) tc(d device, verb string, args ...string) string {
	n.t.Helper()
	args = append([]string{"-s", "-n", d.namespace, "qdisc", verb, "dev", d.name}, args...)
	out, err := exec.Command("tc", args...).CombinedOutput()
	if bytes.Contains(out, []byte("qdisc kind is unknown")) {
		n.t.Skipf("this kernel has no tbf: %s", out)
	}
	if err != nil {
		n.t.Fatalf("tc %s: %v: %s", strings.Join(args, " "), err, out)
	}
	return string(out)
}

// heal lets everything through again.
func (n *network) heal() {
	n.t.Helper()
	clear(n.cuts)
	n.apply()
}

// apply writes the rules of every member's namespace.
func (n *network) apply() {
	n.t.Helper()
	for to, s := range n.spaces {
		script := bytes.NewBufferString("flush chain inet cut in\n")
		for from, other := range n.spaces {
			if n.cuts[[2]int{from, to}] {
				fmt.Fprintf(script, "add rule inet cut in ip saddr %s drop\n", other.address)
			}
		}
		n.nft(s, script.String())
	}
}

func TestNetworkCanBePartitionedOneWay(t *testing.T) {
	n := newNetwork(t, 2)
	listen := func(s *space) net.Listener {
		var l net.Listener
		done := make(chan error)
		go func() {
			done <- s.within(func() (err error) {
				l, err = net.Listen("tcp4", s.address+":7")
				return err
			})
		}()
		testkit.Must(t, <-done)
		t.Cleanup(func() { l.Close() })
		return l
	}
	second := listen(n.spaces[1])
	dial := func(limit time.Duration) error {
		ctx, cancel := context.WithTimeout(context.Background(), limit)
		defer cancel()
		conn, err := n.spaces[0].connect(ctx, second.Addr().String())
		if err == nil {
			conn.Close()
		}
		return err
	}
	if err := dial(callTimeout); err != nil {
		t.Fatalf("before: %v", err)
	}
	for _, pair := range [][2]int{{0, 1}, {1, 0}} { // a handshake needs both ways
		n.cut(pair)
		if dial(500*time.Millisecond) == nil {
			t.Errorf("connected while %v was cut", pair)
		}
		n.heal()
		if err := dial(callTimeout); err != nil {
			t.Errorf("after %v was cut: %v", pair, err)
		}
	}
}
