package listen

import (
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"kvd/internal/transport/localhost"
)

// ErrMismatch means that a socket passed by systemd does not match the configuration.
var ErrMismatch = errors.New("inherited sockets do not match the configuration")

// adopt creates ports from inherited sockets. If the operator has configured URLs for the role,
// every socket must match one of them, because serving an unintended address is worse than failing
// to start. On error, it also returns the ports created so far.
func adopt(role Role, files []*os.File) (Ports, error) {
	defer closeFiles(files) // FileListener duplicates the descriptor
	var ports Ports
	for _, file := range files {
		l, err := fileListener(file)
		if err != nil {
			return ports, err
		}
		port := &Port{Listener: l, Inherited: true, URL: urlOf(l.Addr())}
		ports = append(ports, port)
		if !role.Configured {
			continue
		}
		u, ok := Match(role.URLs, l.Addr())
		if !ok {
			return ports, fmt.Errorf("%w: systemd passed the socket %s (ListenStream=), but %s = %s",
				ErrMismatch, l.Addr(), role.Option, joinURLs(role.URLs))
		}
		port.URL = u
	}
	return ports, nil
}

// InheritedAddress returns the address that an inherited socket listens on. The file stays open.
func InheritedAddress(file *os.File) (net.Addr, error) {
	l, err := fileListener(file)
	if err != nil {
		return nil, err
	}
	defer l.Close()
	return l.Addr(), nil
}

// fileListener returns a listener on a duplicate of an inherited socket.
func fileListener(file *os.File) (l net.Listener, err error) {
	if err = checkSocket(file); err == nil {
		l, err = net.FileListener(file)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s socket: %w", ErrMismatch, file.Name(), err)
	}
	return l, nil
}

// checkSocket returns an error unless the file is a listening TCP or Unix stream socket. It rejects
// datagram sockets, accepted connections (Accept=yes), FIFOs and other address families.
func checkSocket(file *os.File) error {
	raw, err := file.SyscallConn()
	if err != nil {
		return err
	}
	var family, kind, listening int
	var failed error
	err = raw.Control(func(fd uintptr) {
		for option, value := range map[int]*int{
			unix.SO_DOMAIN: &family, unix.SO_TYPE: &kind, unix.SO_ACCEPTCONN: &listening,
		} {
			*value, failed = unix.GetsockoptInt(int(fd), unix.SOL_SOCKET, option)
			if failed != nil {
				return
			}
		}
	})
	switch {
	case err != nil:
		return err
	case failed != nil:
		return fmt.Errorf("not a socket (%w)", failed)
	case family != unix.AF_INET && family != unix.AF_INET6 && family != unix.AF_UNIX:
		return fmt.Errorf("unsupported address family %d; use a TCP or Unix socket", family)
	case kind != unix.SOCK_STREAM:
		return errors.New("not a stream socket; use ListenStream= in the socket unit")
	case listening == 0:
		return errors.New("a connection, not a listening socket; use Accept=no in the socket unit")
	}
	return nil
}

// urlOf returns the plaintext URL for an address.
func urlOf(addr net.Addr) url.URL {
	if addr.Network() == "unix" {
		return url.URL{Scheme: "unix", Path: addr.String()}
	}
	return url.URL{Scheme: "http", Host: addr.String()}
}

// Match returns the URL that corresponds to a socket's address.
func Match(urls []url.URL, addr net.Addr) (url.URL, bool) {
	for _, u := range urls {
		network, address := Address(u)
		switch socket := addr.(type) {
		case *net.UnixAddr:
			if network == "unix" && address == socket.Name {
				return u, true
			}
		case *net.TCPAddr:
			if network == "tcp" && sameTCP(address, socket) {
				return u, true
			}
		}
	}
	return url.URL{}, false
}

// sameTCP reports whether a configured host:port matches a socket's address. All spellings of the
// wildcard address are equivalent, and localhost matches any loopback address.
func sameTCP(address string, socket *net.TCPAddr) bool {
	host, port, err := net.SplitHostPort(address)
	if err != nil || port != fmt.Sprint(socket.Port) {
		return false
	}
	if localhost.Is(host) {
		return socket.IP.IsLoopback()
	}
	ip := net.ParseIP(host)
	if host == "" || ip.IsUnspecified() {
		return socket.IP == nil || socket.IP.IsUnspecified()
	}
	return ip.Equal(socket.IP)
}

func joinURLs(urls []url.URL) string {
	texts := make([]string, len(urls))
	for i, u := range urls {
		texts[i] = u.String()
	}
	return strings.Join(texts, ",")
}
