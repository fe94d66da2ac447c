package oracle

import (
	"bytes"
	"fmt"
	"os/exec"
	"strings"
)

// Cut drops the packets from the first host of each pair to the second.
func (n *Network) Cut(pairs ...[2]int) {
	n.t.Helper()
	for _, pair := range pairs {
		n.cuts[pair] = true
	}
	n.applyCuts()
}

// Split drops all packets between hosts on different sides.
func (n *Network) Split(sides ...[]int) {
	n.t.Helper()
	var pairs [][2]int
	for i, one := range sides {
		for _, other := range sides[i+1:] {
			for _, a := range one {
				for _, b := range other {
					pairs = append(pairs, [2]int{a, b}, [2]int{b, a})
				}
			}
		}
	}
	n.Cut(pairs...)
}

// Heal undoes every Cut and Split.
func (n *Network) Heal() {
	n.t.Helper()
	clear(n.cuts)
	n.applyCuts()
}

func (n *Network) applyCuts() {
	n.t.Helper()
	for to := range n.Hosts {
		script := bytes.NewBufferString(InputChain("cut") + "flush chain inet cut in\n")
		for from, sender := range n.Hosts {
			if n.cuts[[2]int{from, to}] {
				fmt.Fprintf(script, "add rule inet cut in ip saddr %s drop\n", sender.Address)
			}
		}
		n.Nft(to, script.String())
	}
}

// InputChain returns the nftables commands that create a table with the chain "in", which filters
// incoming packets.
func InputChain(table string) string {
	return fmt.Sprintf("add table inet %[1]s\nadd chain inet %[1]s in { type filter hook input priority 0; }\n", table)
}

// Nft runs an nftables script on a host, atomically.
func (n *Network) Nft(host int, script string) {
	n.t.Helper()
	args := append(n.Hosts[host].Enter(), "nft", "-f", "-")
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdin = strings.NewReader(script)
	if out, err := cmd.CombinedOutput(); err != nil {
		n.t.Fatalf("nft %q: %v: %s", script, err, out)
	}
}

// A Device is the sending end of a link.
type Device struct{ namespace, name string }

// Downlink returns the bridge's port to a host.
func (n *Network) Downlink(host int) Device { return Device{n.hub, n.Hosts[host].host} }

// Uplink returns a host's device eth0.
func (n *Network) Uplink(host int) Device { return Device{n.Hosts[host].Name, "eth0"} }

// Qdisc runs "tc qdisc" on a device, and returns the output. It skips the test if the kernel lacks
// the queueing discipline.
func (n *Network) Qdisc(d Device, verb string, args ...string) string {
	n.t.Helper()
	args = append([]string{"-s", "-n", d.namespace, "qdisc", verb, "dev", d.name}, args...)
	out, err := exec.Command("tc", args...).CombinedOutput()
	if bytes.Contains(out, []byte("qdisc kind is unknown")) {
		n.t.Skipf("tc %s: %s", strings.Join(args, " "), out)
	}
	if err != nil {
		n.t.Fatalf("tc %s: %v: %s", strings.Join(args, " "), err, out)
	}
	return string(out)
}
