package kernel

import (
	"cmp"
	"encoding/binary"
	"net/netip"
	"slices"
	"strings"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A socket is an IPv4 or Unix socket. UDP sockets can be bound and connected, which programs do to
// learn about addresses, but they carry no data.
type socket struct {
	readiness
	stream
	owner         *Process
	family, kind  int
	local, remote netip.AddrPort
	path          string // of a Unix socket
	listening     bool
	backlog       []*socket
	options       map[[2]int]int // by level and name
}

// A socketCall is a system call on a socket.
type socketCall struct {
	call
	*socket
}

func (c call) dispatchSocket(trap uintptr) (int, unix.Errno) {
	var execute func(socketCall) (int, unix.Errno)
	switch trap {
	case unix.SYS_SOCKET:
		return c.newSocket()
	case unix.SYS_BIND:
		execute = socketCall.bind
	case unix.SYS_LISTEN:
		execute = socketCall.listen
	case unix.SYS_ACCEPT4:
		execute = socketCall.accept
	case unix.SYS_CONNECT:
		execute = socketCall.connect
	case unix.SYS_GETSOCKNAME:
		execute = func(c socketCall) (int, unix.Errno) { return c.putAddress(c.local, c.socket.path) }
	case unix.SYS_GETPEERNAME:
		execute = socketCall.peerName
	case unix.SYS_SETSOCKOPT:
		execute = socketCall.setOption
	case unix.SYS_GETSOCKOPT:
		execute = socketCall.getOption
	case unix.SYS_SHUTDOWN:
		execute = func(c socketCall) (int, unix.Errno) { return 0, c.shutdown(c.int(1)) }
	default:
		return 0, notHandled
	}
	d := c.description(c.int(0))
	if d == nil {
		return 0, unix.EBADF
	}
	s, ok := d.file.(*socket)
	if !ok {
		return 0, unix.ENOTSOCK
	}
	return execute(socketCall{c, s})
}

func (c call) newSocket() (int, unix.Errno) {
	switch {
	case c.int(0) != unix.AF_INET && c.int(0) != unix.AF_UNIX:
		return 0, unix.EAFNOSUPPORT
	case c.int(2) == unix.IPPROTO_MPTCP:
		return 0, unix.EPROTONOSUPPORT
	}
	kind := c.int(1) &^ (unix.SOCK_NONBLOCK | unix.SOCK_CLOEXEC)
	s := &socket{owner: c.Process, family: c.int(0), kind: kind, options: map[[2]int]int{}}
	return c.install(&description{file: s, nonblocking: true}), 0
}

// address decodes the socket address that follows the descriptor.
func (c socketCall) address() (ip netip.AddrPort, path string) {
	raw := c.bytes(1)[2:]
	if c.family == unix.AF_UNIX {
		return ip, strings.TrimRight(string(raw), "\x00")
	}
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte(raw[2:])), binary.BigEndian.Uint16(raw)), ""
}

// putAddress stores a socket address in the two arguments that follow the descriptor.
func (c socketCall) putAddress(ip netip.AddrPort, path string) (int, unix.Errno) {
	raw := binary.NativeEndian.AppendUint16(nil, uint16(c.family))
	if c.family == unix.AF_UNIX {
		raw = append(raw, path...)
	} else {
		raw = binary.BigEndian.AppendUint16(raw, ip.Port())
		raw = append(raw, ip.Addr().AsSlice()...)
	}
	length := pointer[uint32](c.call, 2)
	*length = uint32(copy(unsafe.Slice(pointer[byte](c.call, 1), *length), raw))
	return 0, 0
}

func (c socketCall) bind() (int, unix.Errno) {
	ip, path := c.address()
	if c.family == unix.AF_UNIX {
		node, err := pathCall{c.call}.create(unix.AT_FDCWD, path, unix.S_IFSOCK|0o777)
		if err == unix.EEXIST {
			return 0, unix.EADDRINUSE
		}
		c.socket.path = path
		c.boot.unix[node] = c.socket
		return 0, err
	}
	if !ip.Addr().IsUnspecified() && !c.host.has(ip.Addr()) {
		return 0, unix.EADDRNOTAVAIL
	}
	if c.kind == unix.SOCK_STREAM && c.boot.listener(ip) != nil {
		return 0, unix.EADDRINUSE
	}
	c.local = netip.AddrPortFrom(ip.Addr(), cmp.Or(ip.Port(), c.boot.newPort()))
	return 0, 0
}

func (b *boot) newPort() uint16 {
	b.lastPort = (b.lastPort + 1) | 1<<15
	return b.lastPort
}

// listener returns the TCP socket that listens on address, or nil.
func (b *boot) listener(address netip.AddrPort) *socket {
	for _, s := range b.tcp {
		overlaps := s.local.Addr() == address.Addr() || s.local.Addr().IsUnspecified() || address.Addr().IsUnspecified()
		if overlaps && s.local.Port() == address.Port() {
			return s
		}
	}
	return nil
}

func (c socketCall) listen() (int, unix.Errno) {
	c.listening = true
	if c.family == unix.AF_INET {
		c.boot.tcp = append(c.boot.tcp, c.socket)
	}
	return 0, 0
}

func (c socketCall) accept() (int, unix.Errno) {
	if !c.listening {
		return 0, unix.EINVAL
	}
	if len(c.backlog) == 0 {
		return 0, unix.EAGAIN
	}
	accepted := c.backlog[0]
	c.backlog = c.backlog[1:]
	c.putAddress(accepted.remote, "")
	return c.install(&description{file: accepted, nonblocking: true}), 0
}

func (c socketCall) connect() (int, unix.Errno) {
	ip, path := c.address()
	if c.family == unix.AF_UNIX {
		return 0, c.connectUnix(path)
	}
	if ip.Addr().IsUnspecified() {
		ip = netip.AddrPortFrom(loopback(), ip.Port())
	}
	if !c.local.IsValid() {
		c.local = netip.AddrPortFrom(c.host.sourceFor(ip.Addr()), c.boot.newPort())
	}
	if !c.local.IsValid() {
		return 0, unix.ENETUNREACH
	}
	c.remote = ip
	if c.kind == unix.SOCK_DGRAM {
		c.connected = true
		return 0, 0
	}
	c.sendSYN(time.Second)
	return 0, unix.EINPROGRESS
}

func (c socketCall) connectUnix(path string) unix.Errno {
	if c.kind == unix.SOCK_DGRAM && c.boot.datagrams[path] != nil {
		c.socket.path = path
		c.connected = true
		return 0
	}
	at, err := pathCall{c.call}.locate(unix.AT_FDCWD, path, true)
	if at.node == nil {
		return cmp.Or(err, unix.ENOENT)
	}
	listener := c.boot.unix[at.node]
	if listener == nil || !listener.listening {
		return unix.ECONNREFUSED
	}
	listener.admit(c.socket)
	c.connected = true
	return 0
}

// admit creates the server's end of a connection.
func (s *socket) admit(client *socket) {
	server := &socket{
		owner: s.owner, family: s.family, kind: s.kind, path: s.path,
		local: client.remote, remote: client.local, options: map[[2]int]int{},
	}
	server.connected = true
	server.peer = client
	client.peer = server
	s.backlog = append(s.backlog, server)
	s.notify(reading)
}

func (c socketCall) peerName() (int, unix.Errno) {
	if !c.connected {
		return 0, unix.ENOTCONN
	}
	return c.putAddress(c.remote, "")
}

func (c socketCall) setOption() (int, unix.Errno) {
	option := [2]int{c.int(1), c.int(2)}
	value := int(*pointer[int32](c.call, 3))
	if option == [2]int{unix.SOL_SOCKET, unix.SO_KEEPALIVE} && c.options[option] == 0 && !c.listening {
		c.keepAlive(0)
	}
	c.options[option] = value
	return 0, 0
}

func (c socketCall) getOption() (int, unix.Errno) {
	value := pointer[int32](c.call, 3)
	switch option := [2]int{c.int(1), c.int(2)}; option {
	case [2]int{unix.SOL_SOCKET, unix.SO_ERROR}:
		*value = int32(c.failure)
	case [2]int{unix.SOL_SOCKET, unix.SO_PEERCRED}:
		*pointer[unix.Ucred](c.call, 3) = unix.Ucred{Pid: int32(c.peer.owner.PID)}
	default:
		*value = int32(c.options[option])
	}
	return 0, 0
}

// pollSocket executes a ppoll that does not wait, for POLLIN or POLLRDHUP on one socket.
func (c call) pollSocket() (ready int) {
	polled := pointer[unix.PollFd](c, 0)
	s := c.description(int(polled.Fd)).file.(*socket)
	hasEnded := s.receivedEOF || s.failure != 0
	hasInput := len(s.backlog) > 0 || len(s.received) > 0
	if hasEnded || hasInput && polled.Events == unix.POLLIN {
		polled.Revents = polled.Events
		return 1
	}
	return 0
}

func (s *socket) stopListening() {
	s.listening = false
	s.owner.boot.tcp = slices.DeleteFunc(s.owner.boot.tcp, func(other *socket) bool { return other == s })
	for _, waiting := range s.backlog {
		waiting.reset()
	}
	s.backlog = nil
}
