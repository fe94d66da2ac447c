package listen

import (
	"net/http"

	"golang.org/x/sys/unix"
)

// Link controls the TCP connection of a request. Any goroutine may use it. For a Unix socket or a
// closed connection, its methods do nothing.
type Link struct{ conn *conn }

// LinkOf returns the Link of a request.
func LinkOf(r *http.Request) Link { return Link{connOf(acceptedOf(r))} }

// Segments returns how many data segments the kernel has sent, and how many of those were
// retransmissions. Both counters wrap around.
func (l Link) Segments() (sent, retransmitted uint32) {
	l.control(func(fd int) {
		if info, err := unix.GetsockoptTCPInfo(fd, unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
			sent, retransmitted = info.Data_segs_out, info.Total_retrans
		}
	})
	return sent, retransmitted
}

// Reset closes the connection, and discards the data that the kernel has not delivered yet.
func (l Link) Reset() {
	var discards bool
	l.control(func(fd int) {
		discards = unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}) == nil
	})
	if discards {
		l.conn.abort()
	}
}

func (l Link) control(f func(fd int)) {
	if s, ok := l.conn.Conn.(*socket); ok {
		_ = s.raw.Control(func(fd uintptr) { f(int(fd)) }) // It fails only if the socket is closed.
	}
}
