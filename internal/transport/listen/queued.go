package listen

import (
	"errors"
	"io"
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// A connection is queued if it was waiting in the kernel when its port began to accept: while a
// member was catching up, or while systemd held the socket between two processes. The client may
// have sent a request long ago, given up, and written a newer value elsewhere, so such a request
// must not take effect. Each protocol shows in its own way that a client is still waiting:
//
//   - With TLS, the client cannot send a request before the server's part of the handshake.
//   - With HTTP/2, it acknowledges the server's settings, after any stream that it has reset. See
//     http2.Options.Queued.
//   - With HTTP/1, it can give up only by closing the connection. See queuedBody.

// errAbandoned is the error for a queued connection whose client has stopped waiting.
var errAbandoned = errors.New("the client closed the connection before the server accepted it")

// Queued reports whether a connection without TLS was waiting in the kernel when its port began to
// accept.
func Queued(conn net.Conn) bool {
	c := connOf(conn)
	return c.isQueued() && c.secured == nil
}

func (c *conn) isQueued() bool {
	s, ok := c.Conn.(*socket)
	return ok && s.queued
}

// queuedBody is the body of an HTTP/1 request on a queued connection. A read fails if the client has
// closed the connection. That is checked after each read, because the close may be waiting at the
// client behind a body that exceeds the socket's buffer.
//
// A client that has closed only its sending side looks the same. net/http cancels such a request in
// any case, but too late to prevent its effect. A handler that reads no body, such as
// a health check, still responds.
type queuedBody struct {
	io.ReadCloser
	socket net.Conn
}

func (b queuedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if hasEvent(b.socket, unix.POLLRDHUP) {
		return 0, errAbandoned
	}
	return n, err
}

// hasEvent reports, without waiting, whether a socket has a poll event or has failed.
func hasEvent(socket any, event int16) bool {
	s, ok := socket.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := s.SyscallConn()
	if err != nil {
		return true
	}
	polled := []unix.PollFd{{Events: event}}
	err = onDescriptor(raw, func(fd int) error {
		polled[0].Fd = int32(fd)
		for {
			if _, err := unix.Poll(polled, 0); !errors.Is(err, unix.EINTR) {
				return err
			}
		}
	})
	return err != nil || polled[0].Revents != 0
}
