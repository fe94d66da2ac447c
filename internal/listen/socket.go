package listen

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
)

// socket is a connection whose reads and writes are not announced to Go's scheduler. They need not
// be, because the descriptor never blocks. But a write over loopback, which does the receiver's work,
// may take over 20 µs. If it is announced, the scheduler then gives the processor to another thread,
// and looks at all threads every 20 µs for a while: that would be a tenth of what a Range costs.
type socket struct {
	streamConn
	raw     syscall.RawConn
	in, out transfer
	buffer  *buffer // nil: the kernel's memory is not counted
}

// streamConn is what *net.TCPConn and *net.UnixConn have in common.
type streamConn interface {
	net.Conn
	syscall.Conn
	CloseRead() error
	CloseWrite() error
}

// maxDirect is the most that one such system call moves, because the garbage collector cannot stop the
// goroutine meanwhile.
const maxDirect = 64 << 10

// transfer is one direction of a socket.
type transfer struct {
	mu   sync.Mutex // held by the goroutine that reads or writes
	rest []byte     // of its buffer
	n    int
	err  syscall.Errno
	now  bool // does not wait for room
	step func(fd uintptr) (done bool)
}

// Direct returns a connection like conn that costs less. Connections of other kinds than TCP and unix
// sockets it returns as they are.
func Direct(conn net.Conn) net.Conn {
	stream, ok := conn.(streamConn)
	if !ok {
		return conn
	}
	raw, err := stream.SyscallConn()
	if err != nil {
		return conn
	}
	s := &socket{streamConn: stream, raw: raw}
	s.in.step, s.out.step = s.in.read, s.out.write
	return s
}

// Read implements net.Conn.
func (s *socket) Read(p []byte) (int, error) {
	s.buffer.beginRead()
	defer s.buffer.endRead()
	if len(p) == 0 || len(p) > maxDirect {
		return s.streamConn.Read(p)
	}
	t := &s.in
	t.mu.Lock()
	defer t.mu.Unlock()
	t.begin(p)
	err := s.raw.Read(t.step)
	t.rest = nil
	switch {
	case err != nil || t.err != 0:
		return 0, s.failed("read", err, t.err)
	case t.n == 0:
		return 0, io.EOF
	}
	return t.n, nil
}

// Write implements net.Conn.
func (s *socket) Write(p []byte) (int, error) {
	s.buffer.beginWrite()
	defer s.buffer.endWrite()
	if len(p) == 0 || len(p) > maxDirect {
		return s.streamConn.Write(p)
	}
	t := &s.out
	t.mu.Lock()
	defer t.mu.Unlock()
	t.begin(p)
	err := s.raw.Write(t.step)
	t.rest = nil
	if err != nil || t.err != 0 {
		return t.n, s.failed("write", err, t.err)
	}
	return t.n, nil
}

// Close implements net.Conn.
func (s *socket) Close() error {
	s.buffer.linger()
	return s.streamConn.Close()
}

// TryWriter returns a function that writes to a plain connection as much as its socket takes at once, and
// returns how much that was. A failure counts as nothing: the next Write reports it. It returns nil for
// connections with TLS, which cannot write a record in parts, and for those without a socket. No other goroutine
// may write meanwhile.
func TryWriter(conn net.Conn) func([]byte) int {
	c := connOf(conn)
	if s, ok := c.Conn.(*socket); ok && c.secured == nil {
		return s.tryWrite
	}
	return nil
}

func (s *socket) tryWrite(p []byte) int {
	t := &s.out
	if !t.mu.TryLock() {
		return 0
	}
	defer t.mu.Unlock()
	s.buffer.beginWrite()
	defer s.buffer.endWrite()
	t.begin(p[:min(len(p), maxDirect)])
	t.now = true
	s.raw.Write(t.step) //nolint:errcheck // the next Write fails, too
	t.rest = nil
	return t.n
}

// failed returns the error that package net has for a failed operation.
func (s *socket) failed(op string, err error, errno syscall.Errno) error {
	var wrapped *net.OpError
	switch {
	case err == nil:
		err = os.NewSyscallError(op, errno)
	case errors.As(err, &wrapped):
		err = wrapped.Err
	}
	return &net.OpError{Op: op, Net: s.LocalAddr().Network(), Source: s.LocalAddr(), Addr: s.RemoteAddr(), Err: err}
}

func (t *transfer) begin(p []byte) { t.rest, t.n, t.err, t.now = p, 0, 0, false }

// read reads once. It reports false if there is no input yet.
func (t *transfer) read(fd uintptr) bool {
	n, err := readNow(fd, t.rest)
	if err == syscall.EAGAIN {
		return false
	}
	t.n, t.err = n, err
	return true
}

// write writes as much as the socket takes, and reports false if it has to wait for room.
func (t *transfer) write(fd uintptr) bool {
	for len(t.rest) > 0 {
		n, err := writeNow(fd, t.rest)
		if err == syscall.EAGAIN {
			return t.now
		}
		if err != 0 {
			t.err = err
			return true
		}
		t.n += n
		t.rest = t.rest[n:]
	}
	return true
}
