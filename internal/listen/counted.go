package listen

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"
)

// counted is a connection of a pool. It is idle from its start, until its server says
// otherwise by Track or TrackHTTP.
type counted struct {
	net.Conn
	pool     *pool
	client   string    // its address, or its system user
	admitted time.Time // guarded by pool.mu

	mu      sync.Mutex
	session Session   // nil: the fields below say whether it is idle
	busy    bool      // a request is open
	used    time.Time // when busy was last set
}

// Session is a connection as its server knows it. Its methods neither block nor close
// the connection themselves.
type Session = interface {
	// IdleSince reports whether no call is open, and when the last one began: the zero
	// time if there was none.
	IdleSince() (time.Time, bool)
	// GoAway tells the client to connect anew. The connection ends after its open calls.
	GoAway(reason string)
}

// Track has a port ask a connection's session whether it is idle, when there is no room for
// another. That costs calls nothing.
func Track(conn net.Conn, s Session) {
	if c := countedOf(conn); c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.session = s
	}
}

// TrackHTTP makes a web server tell its ports which connections have a request open; one
// whose header is not complete is not. To be called once, before the server serves.
func TrackHTTP(server *http.Server) {
	inner := server.ConnState
	server.ConnState = func(conn net.Conn, state http.ConnState) {
		if c := countedOf(conn); c != nil && state != http.StateNew {
			c.setBusy(state == http.StateActive || state == http.StateHijacked)
		}
		if inner != nil {
			inner(conn, state)
		}
	}
}

// countedOf returns the connection of a pool that conn is around; nil: there is none.
func countedOf(conn net.Conn) *counted {
	for conn != nil {
		switch c := conn.(type) {
		case *counted:
			return c
		case *tls.Conn:
			conn = c.NetConn()
		case *localConn:
			conn = c.Conn
		case *passage:
			return nil // what it is like has a server of its own
		default:
			conn = inner(conn)
		}
	}
	return nil
}

// clientOf returns what the connections of one client have in common.
func clientOf(conn net.Conn) string {
	if from, ok := conn.RemoteAddr().(*net.TCPAddr); ok {
		return from.IP.String()
	}
	if who, err := caller(conn); err == nil {
		return fmt.Sprintf("uid=%d", who.Uid)
	}
	return conn.RemoteAddr().String()
}

func (c *counted) setBusy(busy bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.busy, c.used = busy, time.Now()
}

// idleSince reports whether the connection has no call, and since when. Needs pool.mu.
func (c *counted) idleSince() (time.Time, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	since, idle := c.used, !c.busy
	if c.session != nil {
		since, idle = c.session.IdleSince()
	}
	if since.IsZero() {
		since = c.admitted
	}
	return since, idle
}

// goAway tells the client to go, and reports whether its server has a way to.
func (c *counted) goAway(reason string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session != nil {
		c.session.GoAway(reason)
	}
	return c.session != nil
}

// Close implements net.Conn.
func (c *counted) Close() error {
	defer c.pool.release(c)
	return c.Conn.Close()
}

// CloseWrite implements what servers ask of a TCP connection.
func (c *counted) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
