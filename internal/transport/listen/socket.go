package listen

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
)

// socket is a connection that reads and writes with raw system calls, which bypass the Go
// scheduler. That is safe because the descriptor is non-blocking.
//
// Regular system calls are avoided because a loopback write also does the receiver's work and can
// take more than 20 µs. During a regular system call of that length, the scheduler hands the
// processor to another thread and then polls all threads every 20 µs for a while. That would add
// about a tenth to the cost of a Range.
type socket struct {
	streamConn
	raw     syscall.RawConn
	in, out transfer
	buffer  *buffer // nil if kernel memory is not tracked
	queued  bool    // see Queued
}

// streamConn is what *net.TCPConn and *net.UnixConn have in common.
type streamConn interface {
	net.Conn
	syscall.Conn
	CloseRead() error
	CloseWrite() error
}

// maxDirect limits the bytes transferred by one raw system call, because the garbage collector
// cannot stop the goroutine during the call.
const maxDirect = 64 << 10

// transfer is the state of one direction of a socket.
type transfer struct {
	mu     sync.Mutex // held during a read or write
	rest   []byte     // the unprocessed part of the caller's buffer
	n      int
	err    syscall.Errno
	noWait bool // do not wait for space in the socket buffer
	step   func(fd uintptr) (done bool)
}

// Direct wraps a TCP or Unix socket so that its reads and writes use less CPU (see socket). It
// returns other connections unchanged.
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
	s.in.step = s.in.read
	s.out.step = s.out.write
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
		return 0, s.opError("read", err, t.err)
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
		return t.n, s.opError("write", err, t.err)
	}
	return t.n, nil
}

// Close implements net.Conn.
func (s *socket) Close() error {
	s.buffer.linger()
	return s.streamConn.Close()
}

// TryWriter returns a non-blocking write function for a plaintext connection. The function writes
// as much as the socket accepts and returns the number of bytes written. It does not report errors;
// the next Write does. No other goroutine may write concurrently.
//
// TryWriter returns nil for a TLS connection, which cannot write part of a record, and for a
// connection that is not a socket.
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
	t.noWait = true
	s.raw.Write(t.step) //nolint:errcheck // the next Write reports the error
	t.rest = nil
	return t.n
}

// opError wraps an error in the same way as package net.
func (s *socket) opError(op string, err error, errno syscall.Errno) error {
	var wrapped *net.OpError
	switch {
	case err == nil:
		err = os.NewSyscallError(op, errno)
	case errors.As(err, &wrapped):
		err = wrapped.Err
	}
	return &net.OpError{Op: op, Net: s.LocalAddr().Network(), Source: s.LocalAddr(), Addr: s.RemoteAddr(), Err: err}
}

func (t *transfer) begin(p []byte) {
	t.rest = p
	t.n = 0
	t.err = 0
	t.noWait = false
}

// read makes one read call. It returns false if no input is available yet.
func (t *transfer) read(fd uintptr) bool {
	n, err := readNow(fd, t.rest)
	if err == syscall.EAGAIN {
		return false
	}
	t.n = n
	t.err = err
	return true
}

// write writes as much as the socket accepts. It returns false if it must wait for buffer space.
func (t *transfer) write(fd uintptr) bool {
	for len(t.rest) > 0 {
		n, err := writeNow(fd, t.rest)
		if err == syscall.EAGAIN {
			return t.noWait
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
