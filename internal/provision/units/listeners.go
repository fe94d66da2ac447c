package units

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"kvd/internal/config"
	"kvd/internal/systemd"
	"kvd/internal/transport/listen"
	"kvd/internal/transport/localhost"
)

// listener is a listening TCP socket of any process on this host.
type listener struct {
	address *net.TCPAddr
	uid     int // of the process that opened it
	inode   uint64
}

func readListeners() (all []listener, err error) {
	const stateListen = 10
	self, err := procfs.NewFS("/proc/self")
	if err != nil {
		return nil, err
	}
	v4, err := self.NetTCP() //nolint:staticcheck // its replacement needs netlink, which the sandbox blocks
	if err != nil {
		return nil, fmt.Errorf("list the listening sockets: %w", err)
	}
	v6, _ := self.NetTCP6() //nolint:staticcheck // as above; an error means that the host has no IPv6
	for _, socket := range slices.Concat(v4, v6) {
		if socket.St == stateListen {
			all = append(all, listener{
				address: &net.TCPAddr{IP: socket.LocalAddr, Port: int(socket.LocalPort)},
				uid:     int(socket.UID),
				inode:   socket.Inode,
			})
		}
	}
	return all, nil
}

// bound reports whether some process listens on exactly this canonical address. It returns true for
// every address that is not TCP.
func bound(listeners []listener, address string) bool {
	return parseListenStream(address).Network() != "tcp" ||
		slices.ContainsFunc(listeners, func(l listener) bool { return canonical(l.address.String()) == address })
}

// addressesOverlap reports whether two addresses cannot both be bound.
func addressesOverlap(a, b *net.TCPAddr) bool {
	return a.Port == b.Port && (a.IP.IsUnspecified() || b.IP.IsUnspecified() || a.IP.Equal(b.IP))
}

// Check describes the service's running process to "kvd systemd check" in these variables, because
// the service's user cannot query systemd on a host without D-Bus.
const (
	pidVariable = "MAINPID" // 0 if the service has no process
	uidVariable = "MAINUID"
)

// CheckAddresses returns an error for each listen address that could not be bound at the next
// start, or that would be unreachable. The caller must run with the service's user and sandbox.
func (s Service) CheckAddresses(ctx context.Context, c *config.Config) config.Errors {
	listeners, err := readListeners()
	if err != nil {
		c.Warnings = append(c.Warnings, fmt.Sprintf("the listen addresses were not checked: %v", err))
		return nil
	}
	var inherited, held []string // the addresses of the socket units at the next start, and now
	for _, u := range s.socketUnits() {
		if !s.inUse(ctx, u) {
			continue
		}
		inherited = append(inherited, s.addresses(u, c)...)
		if p, err := Show(ctx, u.name, "ActiveState", "Listen"); err != nil {
			held = append(held, s.addresses(u, c)...)
		} else if p.Get("ActiveState") == "active" {
			held = append(held, loadedAddresses(p)...)
		}
	}
	return checkAddresses(c, listeners, ownListeners(os.Getenv, held), inherited)
}

// ownListeners returns a function that reports whether a listener belongs to the service, so that
// its port is available to the next process. held are the addresses of its active socket units.
//
// A running member's descriptors give the exact answer, and include the sockets that it has
// inherited. The socket units do not, because after a daemon-reload they show addresses that
// systemd has not bound.
func ownListeners(getenv func(string) string, held []string) func(listener) bool {
	ofSystemd := func(l listener) bool { return l.uid == 0 && slices.Contains(held, canonical(l.address.String())) }
	if getenv(pidVariable) == "0" {
		return ofSystemd
	}
	if open, err := descriptorsOf(getenv(pidVariable)); err == nil {
		return func(l listener) bool { return slices.Contains(open, fmt.Sprintf("socket:[%d]", l.inode)) }
	}
	// The process is unknown, or has other credentials than the next one, so only its user identifies it.
	uid, err := strconv.Atoi(getenv(uidVariable))
	if err != nil {
		uid = os.Geteuid()
	}
	return func(l listener) bool { return l.uid == uid || ofSystemd(l) }
}

// descriptorsOf returns the link targets of a process's file descriptors.
func descriptorsOf(pid string) ([]string, error) {
	number, err := strconv.Atoi(pid)
	if err != nil {
		return nil, err
	}
	process, err := procfs.NewProc(number)
	if err != nil {
		return nil, err
	}
	// FileDescriptorTargets omits the links that it may not read, so test the permission first.
	if _, err := os.Readlink("/proc/" + pid + "/exe"); err != nil {
		return nil, err
	}
	return process.FileDescriptorTargets()
}

// checkAddresses implements CheckAddresses. systemd binds the inherited addresses, as root.
func checkAddresses(c *config.Config, listeners []listener, ours func(listener) bool, inherited []string) (errs config.Errors) {
	urls := c.SocketURLs(systemd.SocketClient)
	if c.Proxy.Mode == "off" { // a proxy opens no peer port
		urls = append(urls, c.SocketURLs(systemd.SocketPeer)...)
	}
	seen := map[string]*net.TCPAddr{} // by host and port as written
	for i, u := range urls {
		value, ok := listenStream(u)
		if !ok || slices.ContainsFunc(urls[:i], func(earlier url.URL) bool { return listen.SameSocket(earlier, u) }) {
			continue
		}
		address := parseListenStream(value).(*net.TCPAddr)
		reject := func(problem, suggestion string) {
			errs = append(errs, config.Error{Source: u.String(), Problem: problem, Suggestion: suggestion})
		}
		for host, other := range seen {
			if addressesOverlap(address, other) && !c.Listen.ReusePort {
				reject("it overlaps the listen address "+host,
					"remove one of them; a wildcard address includes all others, in IPv4 and IPv6")
			}
		}
		seen[u.Host] = address
		err := tryBind(address)
		conflicts := func(l listener) bool { return addressesOverlap(address, l.address) && !ours(l) }
		switch {
		case !c.Listen.ReusePort && slices.ContainsFunc(listeners, conflicts):
			reject("another process listens on this port",
				fmt.Sprintf("'ss -ltnp sport = :%d' shows the process", address.Port))
		// An address that is already bound may be a floating IP address, and localhost may be ::1 instead.
		case errors.Is(err, unix.EADDRNOTAVAIL) && !bound(listeners, value) && !address.IP.IsLoopback():
			reject("this host does not have the address", "'ip address' lists the host's addresses")
		case errors.Is(err, os.ErrPermission) && !slices.Contains(inherited, value):
			reject("the service is not permitted to bind this port",
				"for a port below 1024, enable the socket units, or add CAP_NET_BIND_SERVICE to AmbientCapabilities= "+
					"and CapabilityBoundingSet=")
		}
	}
	return errs
}

// tryBind binds an address and releases it. It does not listen, so it accepts no connection and
// does not keep a starting member from binding the address. The kernel reports a missing address or
// permission even if the port is in use.
func tryBind(address *net.TCPAddr) error {
	family := unix.AF_INET
	var local unix.Sockaddr = &unix.SockaddrInet4{Port: address.Port}
	if ip := address.IP.To4(); ip != nil {
		local = &unix.SockaddrInet4{Port: address.Port, Addr: [4]byte(ip)}
	} else if !address.IP.IsUnspecified() {
		family = unix.AF_INET6
		local = &unix.SockaddrInet6{Port: address.Port, Addr: [16]byte(address.IP)}
	}
	fd, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd) //nolint:errcheck // no data was sent
	if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1); err != nil {
		return err
	}
	return unix.Bind(fd, local)
}

// listenStream returns the ListenStream= value for a listen URL. It returns false for addresses
// that kvd must open itself:
//
//   - a Unix socket, whose directory exists only while the service runs
//   - port 0, for which the kernel chooses the port
//   - an address with a zone, whose interface may not exist yet when systemd reads the unit
func listenStream(u url.URL) (string, bool) {
	network, _ := listen.Address(u)
	port, err := strconv.ParseUint(u.Port(), 10, 16)
	if network != "tcp" || err != nil || port == 0 {
		return "", false
	}
	ip := netip.IPv6Unspecified()
	if localhost.Is(u.Hostname()) {
		ip = localhost.Addresses()[0]
	} else if u.Hostname() != "" {
		ip, err = netip.ParseAddr(u.Hostname())
	}
	if err != nil || ip.Zone() != "" {
		return "", false
	}
	return canonical(netip.AddrPortFrom(ip, uint16(port)).String()), true
}

// parseListenStream parses a ListenStream= value.
func parseListenStream(value string) net.Addr {
	if port, err := strconv.ParseUint(value, 10, 16); err == nil {
		return &net.TCPAddr{IP: net.IPv6unspecified, Port: int(port)}
	}
	withoutDevice, _, _ := strings.Cut(value, "%")
	if address, err := netip.ParseAddrPort(withoutDevice); err == nil {
		return net.TCPAddrFromAddrPort(address)
	}
	return &net.UnixAddr{Net: "unix", Name: value}
}

// canonical normalizes a ListenStream= value. A wildcard address becomes a bare port, which accepts
// both IPv4 and, if available, IPv6, as kvd's own sockets do.
func canonical(value string) string {
	address := parseListenStream(value)
	if tcp, ok := address.(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
		return strconv.Itoa(tcp.Port)
	}
	return address.String()
}
