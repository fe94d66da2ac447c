package listen

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/soheilhy/cmux"
)

// sniffTimeout is how long a new connection may take to send the bytes that identify its protocol.
// It is long because HTTP/1 clients open connections before they need them.
const sniffTimeout = time.Minute

// drainTimeout is how long a closed port waits for the first bytes of connections that it has
// already accepted. A client that has just connected will send them soon. A silent client delays
// shutdown by this long.
const drainTimeout = time.Second

// Split distributes the connections of one port between two listeners based on their first bytes.
// HTTP/2 goes to GRPC, and everything else goes to HTTP.
//
// Closing either listener, or canceling Run, closes the whole port, so that it never accepts only
// one of the two protocols. Connections that were already accepted are still handed over once they
// send data. After the handover, the split adds one method call to each read.
type Split struct {
	GRPC net.Listener
	HTTP net.Listener

	root *splitRoot
	mux  cmux.CMux
}

// NewSplit returns a split of l. Call Run to start it.
func NewSplit(l net.Listener) *Split { return newSplit(l, sniffTimeout, drainTimeout) }

func newSplit(l net.Listener, sniff, drain time.Duration) *Split {
	root := &splitRoot{Listener: l, timeout: drain, drained: make(chan struct{})}
	mux := cmux.New(root)
	mux.SetReadTimeout(sniff)
	return &Split{
		root: root,
		mux:  mux,
		GRPC: &branch{Listener: mux.Match(cmux.HTTP2()), root: root, closed: make(chan struct{})},
		HTTP: &branch{Listener: mux.MatchWithWriters(root.matchAny), root: root, closed: make(chan struct{})},
	}
}

// Run distributes connections until ctx is done or the port is closed. All of its goroutines have
// exited when it returns. Connections that it has handed over stay open.
func (s *Split) Run(ctx context.Context) error {
	stopped := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(stopped)
		s.root.Close() // the pending Accept reports any error
	})
	err := s.mux.Serve()
	if !stop() {
		<-stopped
	}
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// Drain closes the port of a running split. It returns once every accepted connection has reached
// its server or timed out. The servers must keep accepting until then, because a stopped server
// discards new connections. After Drain, a server's Accept call blocks instead of failing, until
// the server closes its own listener.
func (s *Split) Drain() {
	s.root.draining.Store(true)
	s.root.Close() // the pending Accept reports any error
	<-s.root.drained
}

// splitRoot is the listener that cmux reads from. When Accept fails, cmux closes all connections
// that have not reached a server, so Accept waits for those connections before it returns an error.
type splitRoot struct {
	net.Listener
	timeout  time.Duration     // see drainTimeout
	pending  connSet[net.Conn] // not yet accepted from a branch
	arriving connSet[net.Conn] // the pending connections, plus those that a server has accepted but is not serving yet
	draining atomic.Bool       // Drain was called
	drained  chan struct{}     // closed once no more connections can arrive
}

func (r *splitRoot) Accept() (net.Conn, error) {
	conn, err := r.Listener.Accept()
	if err == nil {
		r.pending.add(conn)
		r.arriving.add(conn)
		return conn, nil
	}
	r.Close() // the listener has failed or is already closed
	r.arriving.awaitEmpty(r.timeout)
	for _, silent := range r.pending.all() {
		if r.pending.remove(silent) {
			silent.Close() // the connection was never used
		}
	}
	close(r.drained)
	return nil, errors.Join(err) // hide any Temporary method, which would make cmux call Accept again
}

// matchAny matches any connection that has sent at least one byte. cmux closes the others. w is the
// connection itself.
func (r *splitRoot) matchAny(w io.Writer, sent io.Reader) bool {
	_, err := io.ReadFull(sent, make([]byte, 1))
	if err != nil {
		r.pending.remove(w.(net.Conn))
		r.arriving.remove(w.(net.Conn))
	}
	return err == nil
}

// branch is one of the two listeners of a split. Only one goroutine may accept from it.
type branch struct {
	net.Listener // from cmux
	root         *splitRoot
	last         net.Conn // the last accepted connection; the next Accept call implies that it is being served
	once         sync.Once
	closed       chan struct{} // closed when the server calls Close
}

func (b *branch) Accept() (net.Conn, error) {
	b.root.arriving.remove(b.last)
	b.last = nil
	conn, err := b.Listener.Accept()
	if err != nil { // cmux has stopped
		if b.root.draining.Load() {
			<-b.closed
		}
		return nil, net.ErrClosed
	}
	b.last = conn.(*cmux.MuxConn).Conn
	b.root.pending.remove(b.last)
	return conn, nil
}

// Close closes the port, and with it the other branch.
func (b *branch) Close() error {
	b.once.Do(func() { close(b.closed) })
	return b.root.Close()
}
