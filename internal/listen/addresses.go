package listen

import (
	"net"
	"strings"
)

// HostAddresses returns the addresses at which other hosts may reach this one: those of IPv4, or else
// those of IPv6.
func HostAddresses() ([]string, error) {
	all, err := net.InterfaceAddrs()
	if err != nil {
		return nil, err
	}
	var v4, v6 []string
	for _, a := range all {
		n, ok := a.(*net.IPNet)
		switch {
		case !ok || !n.IP.IsGlobalUnicast():
		case n.IP.To4() != nil:
			v4 = append(v4, n.IP.String())
		default:
			v6 = append(v6, n.IP.String())
		}
	}
	if len(v4) > 0 {
		return v4, nil
	}
	return v6, nil
}

// DescribeHost says which addresses this host has, for a message about one that it lacks.
func DescribeHost() string {
	found, err := HostAddresses()
	switch {
	case err != nil:
		return "the addresses of this host cannot be listed ('ip address' shows them)"
	case len(found) == 0:
		return "this host has no address that others can reach"
	}
	return "this host has " + strings.Join(found, ", ")
}
