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

// sniffTimeout bounds how long a new connection may leave open what it
// speaks. HTTP/1 clients dial ahead of need, so it is not short.
const sniffTimeout = time.Minute

// drainTimeout bounds how long a closed port waits for the first bytes of the
// connections that it has accepted. A client that has just connected is about to
// send them; a silent client costs a stop this much.
const drainTimeout = time.Second

// Split hands the connections of one port to two listeners, by their first bytes: HTTP/2 to GRPC,
// everything else to HTTP. Closing either, or ending Run, closes the port: what no longer accepts the
// one should not accept the other. Connections that were accepted until then are still handed over, once
// they speak. Afterwards a connection costs one more method call for each read.
type Split struct {
	GRPC net.Listener
	HTTP net.Listener

	root *splitRoot
	mux  cmux.CMux
}

// NewSplit prepares a split of l; Run begins it.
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

// Run splits until ctx ends or the port is closed. When it returns, nothing
// that it started runs any more; connections handed over stay open.
func (s *Split) Run(ctx context.Context) error {
	stopped := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(stopped)
		s.root.Close() // the accept that fails now reports it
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

// Drain closes the port of a split that runs, and returns when every connection that it has accepted is
// with its server, which must go on accepting meanwhile, or was silent for
// too long. A server that is stopped before throws away what it accepts. For the
// servers nothing has happened until they close their side.
func (s *Split) Drain() {
	s.root.draining.Store(true)
	s.root.Close() // the accept that fails now reports it
	<-s.root.drained
}

// splitRoot is the port as cmux sees it. cmux closes the connections that are not with a server
// when Accept fails, so Accept waits for them before it does.
type splitRoot struct {
	net.Listener
	timeout  time.Duration     // see drainTimeout
	pending  connSet[net.Conn] // not accepted from a branch yet
	arriving connSet[net.Conn] // these, and those that a server has accepted and not begun to serve
	draining atomic.Bool       // Drain was called
	drained  chan struct{}     // closed once there are no such connections, and will be none
}

func (r *splitRoot) Accept() (net.Conn, error) {
	conn, err := r.Listener.Accept()
	if err == nil {
		r.pending.add(conn)
		r.arriving.add(conn)
		return conn, nil
	}
	r.Close() // it has failed, or is closed
	r.arriving.awaitEmpty(r.timeout)
	for _, silent := range r.pending.all() {
		if r.pending.remove(silent) {
			silent.Close() // it was never in use
		}
	}
	close(r.drained)
	return nil, errors.Join(err) // cmux would accept again after an error that calls itself temporary
}

// matchAny matches a connection on which at least one byte came. cmux closes the others. The writer is
// the connection.
func (r *splitRoot) matchAny(w io.Writer, sent io.Reader) bool {
	_, err := io.ReadFull(sent, make([]byte, 1))
	if err != nil {
		r.pending.remove(w.(net.Conn))
		r.arriving.remove(w.(net.Conn))
	}
	return err == nil
}

// branch is one side of a split. One goroutine accepts from it.
type branch struct {
	net.Listener // cmux's
	root         *splitRoot
	last         net.Conn // that was accepted; its server has begun to serve it when it accepts again
	once         sync.Once
	closed       chan struct{} // by its server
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

// Close closes the port, with the other branch.
func (b *branch) Close() error {
	b.once.Do(func() { close(b.closed) })
	return b.root.Close()
}
