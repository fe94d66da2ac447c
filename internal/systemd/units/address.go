package units

import (
	"net"
	"net/netip"
	"net/url"
	"strconv"
	"strings"

	"kvd/internal/transport/listen"
	"kvd/internal/transport/localhost"
)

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
