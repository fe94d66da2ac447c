package listen

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/soheilhy/cmux"
)

// A connection passes through these stages. Each stage owns it until the next one takes over:
//
//	kernel
//	  │ accept                   limitListener.Accept waits for Options.Start, and creates the conn
//	  ▼
//	waits for a slot ─────────── rejected: the client has its fair share, or reconnects too fast (pool.admit)
//	  ▼
//	TLS handshake ────────────── failed, timed out, or evicted (tlsListener)
//	  │    └─► Anonymous         clients without a certificate, selected by ALPN
//	  ▼
//	first bytes ──────────────── timed out, or the port closed (Split)
//	  ├─► HTTP/2: package rpc    gRPC and, over TLS, all other requests
//	  └─► other: net/http
//	        ▼
//	served ─► dismissed ─► closed by its server, or after the grace period (Credentials.Review)
//	   └────► evicted ───► closed by its server, or by the pool after further evictions
//
// Plaintext ports skip the handshake, and single-protocol ports skip the Split. The connection that
// a server accepts may wrap the conn in a tls.Conn and a cmux.MuxConn. connOf unwraps it.

// conn is an accepted socket and its metadata.
type conn struct {
	net.Conn
	log    *slog.Logger
	client string // identifies the client across connections: its IP address or Unix user ID

	pool     *pool     // nil if the port has no connection limit
	admitted time.Time // guarded by pool.mu

	// These fields are set before a server receives the connection.
	local        *localAddress // the peer credentials on a local socket; nil on other ports
	user         string        // the user name of a local client; "" if it has none
	secured      *tls.Conn     // the TLS connection that wraps this one; nil for plaintext
	securedAt    time.Time     // the end of the handshake
	offers       protocolOffers
	onlyPath     string          // if set, the client may request nothing else; see Options.MovedPath
	clientCert   verified        // the certificate that the client presented
	serverCert   verified        // the certificate presented to the client; see Policy.Mutual
	reviewedIn   *connSet[*conn] // the set to leave on Close; may be nil
	rememberedIn *pastUses       // receives the client's certificate on Close; may be nil

	handshaking bool
	peeked      []byte // bytes read before the handshake
	// when the handshake started waiting for the client, in Unix nanoseconds; 0 if it is not
	// waiting
	readSince atomic.Int64

	dismissal context.Context // see Dismissal
	dismiss   context.CancelFunc

	mu      sync.Mutex
	timer   *time.Timer // fires when the certificate or the grace period expires; may be nil
	closed  bool
	session Session   // if nil, busy and used track idleness
	busy    bool      // a request is open
	used    time.Time // when busy was last set
}

// protocolOffers holds the ALPN protocols of a client that matter even if they are not selected.
type protocolOffers struct {
	http1 bool // HTTP/1 as well as HTTP/2
	moved bool // MovedProtocol
}

func newConn(socket net.Conn, pool *pool, log *slog.Logger) *conn {
	c := &conn{Conn: Direct(socket), pool: pool, log: log, client: socket.RemoteAddr().String()}
	if from, ok := socket.RemoteAddr().(*net.TCPAddr); ok {
		c.client = from.IP.String()
	} else if cred, err := peerCredentials(socket); err == nil {
		c.client = fmt.Sprintf("uid=%d", cred.Uid)
	}
	c.dismissal, c.dismiss = context.WithCancel(context.Background())
	return c
}

// connOf returns the conn inside a connection that a server has accepted. If the connection did not
// come from this package, it returns an empty conn.
func connOf(accepted net.Conn) *conn {
	switch c := accepted.(type) {
	case *conn:
		return c
	case *tls.Conn:
		return connOf(c.NetConn())
	case *cmux.MuxConn:
		return connOf(c.Conn)
	}
	return &conn{dismissal: context.Background()}
}

// Read implements net.Conn.
func (c *conn) Read(b []byte) (int, error) {
	if len(c.peeked) > 0 {
		n := copy(b, c.peeked)
		c.peeked = c.peeked[n:]
		return n, nil
	}
	if c.handshaking {
		c.readSince.Store(time.Now().UnixNano())
		defer c.readSince.Store(0)
	}
	return c.Conn.Read(b)
}

// RemoteAddr implements net.Conn. A client of a local socket has no address, so RemoteAddr returns
// its user and process IDs.
func (c *conn) RemoteAddr() net.Addr {
	if c.local != nil {
		return c.local
	}
	return c.Conn.RemoteAddr()
}

// CloseWrite shuts down the sending side, as servers expect of a TCP connection.
func (c *conn) CloseWrite() error {
	if half, ok := c.Conn.(streamConn); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

// Close implements net.Conn.
func (c *conn) Close() error {
	c.mu.Lock()
	c.closed = true
	c.setTimerLocked(0, nil)
	c.mu.Unlock()
	if c.rememberedIn != nil {
		c.rememberedIn.add(c.clientCert.certs[0], c.client, c.securedAt)
	}
	if c.reviewedIn != nil {
		c.reviewedIn.remove(c)
	}
	if c.pool != nil {
		defer c.pool.release(c)
		c.pool.closing.Lock()
		defer c.pool.closing.Unlock()
	}
	return c.Conn.Close()
}

// abort closes the connection from a goroutine that does not own it. The owner's next read fails.
func (c *conn) abort() { c.Close() } //nolint:errcheck // the owner reports it

// setTimerLocked replaces the connection's timer with one that calls f. If f is nil, it only stops
// the timer.
func (c *conn) setTimerLocked(after time.Duration, f func()) {
	if c.timer != nil {
		c.timer.Stop()
	}
	if f != nil && !c.closed {
		c.timer = time.AfterFunc(after, f)
	}
}

// closeAfter dismisses the connection and closes it after the grace period. It returns false if the
// connection was already dismissed or closed.
func (c *conn) closeAfter(grace time.Duration) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed || c.dismissal.Err() != nil {
		return false
	}
	c.setTimerLocked(grace, c.abort)
	c.dismiss()
	return true
}

// Dismissal returns a context that is canceled when the connection's client must reconnect. The
// server should then notify the client. The connection is closed after a grace period regardless.
func Dismissal(conn net.Conn) context.Context { return connOf(conn).dismissal }

// ConnectionState returns the TLS state of a connection accepted from a Port or a Split. It returns
// false for a plaintext connection.
func ConnectionState(conn net.Conn) (tls.ConnectionState, bool) {
	if secured := connOf(conn).secured; secured != nil {
		return secured.ConnectionState(), true
	}
	return tls.ConnectionState{}, false
}

// OffersHTTP1 reports whether the client offered HTTP/1 as well as HTTP/2. Browsers and reverse
// proxies do, and gRPC libraries do not.
func OffersHTTP1(conn net.Conn) bool { return connOf(conn).offers.http1 }

// LocalUser returns the user name of a client that connected through a local socket, or "" if there
// is none.
func LocalUser(conn net.Conn) string { return connOf(conn).user }

// connSet is a set of connections that is safe for concurrent use. The zero value is an empty set.
type connSet[C comparable] struct {
	mu      sync.Mutex
	conns   map[C]struct{}
	emptied chan struct{} // closed when the last connection is removed
}

func (s *connSet[C]) add(c C) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.conns) == 0 {
		s.conns = map[C]struct{}{}
		s.emptied = make(chan struct{})
	}
	s.conns[c] = struct{}{}
}

// remove removes a connection and reports whether it was in the set.
func (s *connSet[C]) remove(c C) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, found := s.conns[c]
	delete(s.conns, c)
	if found && len(s.conns) == 0 {
		close(s.emptied)
	}
	return found
}

func (s *connSet[C]) all() []C {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.conns))
}

// awaitEmpty blocks until the set is empty or the time limit passes.
func (s *connSet[C]) awaitEmpty(limit time.Duration) {
	s.mu.Lock()
	emptied := s.emptied
	s.mu.Unlock()
	if emptied == nil {
		return
	}
	select {
	case <-emptied:
	case <-time.After(limit):
	}
}
