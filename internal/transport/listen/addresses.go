package listen

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
)

// HostAddresses returns the addresses at which other hosts may be able to reach this one. It
// returns the IPv4 addresses, or the IPv6 addresses if the host has no IPv4 address.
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

// CheckHostHas returns an error only if this host certainly lacks an address.
func CheckHostHas(address string) error {
	probe, err := net.ListenPacket("udp", net.JoinHostPort(address, "0"))
	if err == nil {
		probe.Close() //nolint:errcheck // nothing was sent
	}
	if errors.Is(err, unix.EADDRNOTAVAIL) {
		return err
	}
	return nil
}

// DescribeHost lists this host's addresses, for use in an error message about an address that the
// host does not have.
func DescribeHost() string {
	found, err := HostAddresses()
	switch {
	case err != nil:
		return "'ip address' lists this host's addresses"
	case len(found) == 0:
		return "this host has no address that other hosts can reach"
	}
	return "this host has " + strings.Join(found, ", ")
}

// InterfaceAddresses returns the lasting global unicast addresses of each network interface, by name.
// Unlike net.Interfaces, it needs no netlink socket, which the service's sandbox forbids.
func InterfaceAddresses() (map[string][]netip.Addr, error) {
	all := map[string][]netip.Addr{}
	add := func(label string, raw []byte) {
		name, _, _ := strings.Cut(label, ":") // An IPv4 address can have a label such as eth0:1.
		if address, _ := netip.AddrFromSlice(raw); address.IsGlobalUnicast() {
			all[name] = append(all[name], address)
		}
	}
	entries, err := listIPv4()
	if err != nil {
		return nil, fmt.Errorf("list this host's addresses: %w", err)
	}
	for _, e := range entries {
		add(unix.ByteSliceToString(e.label[:]), e.address.Addr[:])
	}
	table, _ := bounded.ReadFile("/proc/net/if_inet6") // It does not exist without IPv6.
	for line := range strings.Lines(string(table)) {
		var raw []byte
		var unused, flags int
		var name string
		_, err := fmt.Sscanf(line, "%x %x %x %x %x %s", &raw, &unused, &unused, &unused, &flags, &name)
		if err == nil && flags&unix.IFA_F_TEMPORARY == 0 {
			add(name, raw)
		}
	}
	return all, nil
}

// ifreq is the structure of that name in netdevice(7), holding an IPv4 address.
type ifreq struct {
	label   [unix.IFNAMSIZ]byte
	address unix.RawSockaddrInet4
	_       [unsafe.Sizeof(unix.Ifreq{}) - unix.IFNAMSIZ - unix.SizeofSockaddrInet4]byte
}

// listIPv4 returns an entry for each of the host's IPv4 addresses.
func listIPv4() ([]ifreq, error) {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd) //nolint:errcheck // nothing was sent
	const entryBytes = int(unsafe.Sizeof(ifreq{}))
	for capacity := 16; ; capacity *= 4 {
		entries := make([]ifreq, capacity)
		ifconf := struct {
			bytes   int32
			entries *ifreq
		}{int32(capacity * entryBytes), &entries[0]}
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), unix.SIOCGIFCONF, uintptr(unsafe.Pointer(&ifconf)))
		if errno != 0 {
			return nil, errno
		}
		if n := int(ifconf.bytes) / entryBytes; n < capacity {
			return entries[:n], nil
		}
	}
}
