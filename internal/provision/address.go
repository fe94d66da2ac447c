package provision

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/transport/listen"
)

// findAddress determines the address at which other hosts reach this host, unless --address was
// given. It prompts the user only if the host has several addresses and no route selects one.
func (o *Options) findAddress(c Console, mayAsk bool) error {
	if o.Address != "" {
		if ip := net.ParseIP(o.Address); ip == nil || ip.IsUnspecified() {
			return fmt.Errorf("--address: %q is not a valid host IP address", o.Address)
		}
		return nil
	}
	found, err := o.candidateAddresses()
	if err != nil {
		return fmt.Errorf("--address is required: %w", err)
	}
	if routed := o.route(found); o.formerInterface.Name == "" || slices.Contains(found, routed) {
		o.Address = routed
	}
	switch {
	case o.Address != "":
		o.chosenByRoute = len(found) > 1
	case len(found) == 0:
		err = errors.New("this host has no address that other hosts can reach; " +
			"bring up its network, or use --address=127.0.0.1 to try a cluster on this host only")
	case len(found) == 1:
		o.Address = found[0]
	case mayAsk && c.Interactive():
		o.Address, err = chooseAddress(c, found)
	default:
		err = fmt.Errorf("--address is required: this host has several addresses (%s), and no route selects one of them",
			strings.Join(found, ", "))
	}
	return err
}

// candidateAddresses returns the addresses among which findAddress chooses.
func (o *Options) candidateAddresses() ([]string, error) {
	found, err := listen.HostAddresses()
	if err != nil || o.formerInterface.Name == "" {
		return found, err
	}
	interfaces, err := listen.InterfaceAddresses()
	if err != nil {
		return nil, err
	}
	fresh := o.formerInterface.NewAddresses(interfaces)
	found = slices.DeleteFunc(found, func(text string) bool {
		address, _ := netip.ParseAddr(text)
		return !slices.Contains(fresh, address)
	})
	if len(found) == 0 {
		return nil, fmt.Errorf("this host has lost its member's address, and %s has no new one; "+
			"bring up that network, or name another address", o.formerInterface.Name)
	}
	return found, nil
}

// checkAddress rejects an address on which the service could not listen.
func (o *Options) checkAddress() []error {
	if o.NoStart || net.ParseIP(o.Address) == nil || !lacksAddress(o.Address) {
		return nil
	}
	return []error{fmt.Errorf("--address: %s is not an address of this host: %s", o.Address, listen.DescribeHost())}
}

// chooseAddress prompts the user to choose an address. The user may type the address or its number
// in the list.
func chooseAddress(c Console, found []string) (string, error) {
	c.Printf("This host has several addresses:")
	for i, address := range found {
		c.Printf("  %d  %s", i+1, address)
	}
	line, _ := c.Prompt("Which address should the other hosts use? Enter its number:")
	if slices.Contains(found, line) {
		return line, nil
	}
	if n, err := strconv.Atoi(line); err == nil && n >= 1 && n <= len(found) {
		return found[n-1], nil
	}
	return "", fmt.Errorf("--address is required: %q is not in the list", line)
}

// sourceAddress returns the local address that this host would use to connect to the first routable
// target (HOST:PORT), or "" if there is none. It sends no packets.
func sourceAddress(targets []string) string {
	for _, target := range targets {
		conn, err := (&net.Dialer{Timeout: apiclient.DialTimeout}).Dial("udp", target)
		if err != nil {
			continue
		}
		from := conn.LocalAddr().(*net.UDPAddr).IP
		conn.Close()
		if from.IsGlobalUnicast() || from.IsLoopback() {
			return from.String()
		}
	}
	return ""
}

// routeTable describes the format of the kernel's routing table for one address family.
type routeTable struct {
	path                  string
	device, mask, metric  int // column indexes
	metricBase, minFields int
}

var (
	routesOfIPv4 = routeTable{path: "/proc/net/route", device: 0, mask: 7, metric: 6, metricBase: 10, minFields: 8}
	routesOfIPv6 = routeTable{path: "/proc/net/ipv6_route", device: 9, mask: 1, metric: 5, metricBase: 16, minFields: 10}
)

// defaultDevice returns the interface of the default route with the lowest metric, or "" if there
// is no default route.
func (r routeTable) defaultDevice(text string) (device string) {
	best := uint64(math.MaxUint64)
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		if len(f) < r.minFields || strings.Trim(f[r.mask], "0") != "" || f[r.device] == "lo" {
			continue
		}
		if metric, err := strconv.ParseUint(f[r.metric], r.metricBase, 32); err == nil && metric < best {
			device, best = f[r.device], metric
		}
	}
	return device
}

// defaultRouteAddress returns the address in found that belongs to the interface of the default
// route, or "" if there is no clear choice.
func defaultRouteAddress(found []string) string {
	table := routesOfIPv4
	if len(found) > 0 && strings.Contains(found[0], ":") {
		table = routesOfIPv6
	}
	text, err := bounded.ReadFile(table.path)
	if err != nil {
		return ""
	}
	device, err := net.InterfaceByName(table.defaultDevice(string(text)))
	if err != nil {
		return ""
	}
	all, err := device.Addrs()
	if err != nil {
		return ""
	}
	var own []string
	for _, a := range all {
		if n, ok := a.(*net.IPNet); ok && slices.Contains(found, n.IP.String()) {
			own = append(own, n.IP.String())
		}
	}
	// An interface's first IPv4 address is its primary address. Its first IPv6 address may be
	// temporary, so it is used only if it is the only one.
	if len(own) == 0 || len(own) > 1 && table == routesOfIPv6 {
		return ""
	}
	return own[0]
}

// parseURL returns an empty URL if the text is invalid. That URL matches no address, and cannot be dialed.
func parseURL(text string) *url.URL {
	u, _ := url.Parse(text)
	return cmp.Or(u, &url.URL{})
}

// lacksAddress reports whether this host certainly lacks an address.
func lacksAddress(address string) bool { return listen.CheckHostHas(address) != nil }

// configuredAddress returns the member's advertised peer IP address. It returns "" unless the
// configuration sets exactly one.
func configuredAddress(c *config.Config) string {
	if !c.Given("initial-advertise-peer-urls") || len(c.Advertise.Peer) != 1 || net.ParseIP(c.Advertise.Peer[0].Hostname()) == nil {
		return ""
	}
	return c.Advertise.Peer[0].Hostname()
}

// lostAddress reports whether the host no longer has the address on which its member listens.
func lostAddress(c *config.Config) bool {
	address := configuredAddress(c)
	return slices.ContainsFunc(c.Listen.Peer, func(u url.URL) bool { return u.Hostname() == address }) && lacksAddress(address)
}
