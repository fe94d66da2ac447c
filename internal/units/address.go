package units

import (
	"net"
	"net/netip"
	"net/url"
	"strconv"
	"strings"

	"kvd/internal/listen"
	"kvd/internal/localhost"
)

// listenStream returns the value of ListenStream= for a listen URL. It returns false for an
// address that kvd opens itself: a Unix socket, whose directory exists only while the service
// runs, a port that the kernel chooses, and an address with a zone, whose interface may not exist
// yet when systemd reads the unit.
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

// parseListenStream returns the address of a value of ListenStream=.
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

// canonical returns the one spelling of a value of ListenStream=. A wildcard address is the port
// alone, which like kvd's own sockets accepts IPv4 and, if the host has it, IPv6.
func canonical(value string) string {
	address := parseListenStream(value)
	if tcp, ok := address.(*net.TCPAddr); ok && tcp.IP.IsUnspecified() {
		return strconv.Itoa(tcp.Port)
	}
	return address.String()
}
