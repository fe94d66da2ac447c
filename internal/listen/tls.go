package listen

import (
	"cmp"
	"crypto/tls"
	"log/slog"
	"net"
	"slices"
	"time"

	"github.com/soheilhy/cmux"

	"kvd/internal/unread"
)

const (
	defaultHandshakeTimeout = 10 * time.Second
	defaultMaxHandshakes    = 1024
	// defaultPatience is how long a client may keep a handshake waiting while
	// others wait for its slot.
	defaultPatience = time.Second
)

// end is where the TLS of one role ends. It is made once for all its ports.
type end struct {
	credentials *Credentials
	protocol    Protocol
	log         *slog.Logger
	role        string
	timeout     time.Duration
	patience    time.Duration
	slots       int
	remote      bool
	guests      *Guests
	rejected    func()
}

// newEnd wants a certificate if a URL of the role is secure.
func newEnd(role Role) (*end, error) {
	if !slices.ContainsFunc(role.URLs, secure) {
		return nil, nil
	}
	o := role.Options
	if !o.Credentials.serves() {
		return nil, ErrNoCertificate
	}
	e := &end{
		credentials: o.Credentials, protocol: o.Protocol, log: o.Log, role: cmp.Or(role.Name, role.Option), remote: o.CheckRemote,
		timeout: o.HandshakeTimeout, patience: defaultPatience, slots: o.MaxHandshakes,
		guests: o.Guests, rejected: o.Rejected,
	}
	if e.log == nil {
		e.log = slog.New(slog.DiscardHandler)
	}
	if e.timeout <= 0 {
		e.timeout = defaultHandshakeTimeout
	}
	if e.slots <= 0 {
		e.slots = defaultMaxHandshakes
	}
	return e, nil
}

// ConnectionState returns the TLS state of a connection that a Port, a Split or
// Inside accepted; false for a plain one.
func ConnectionState(conn net.Conn) (tls.ConnectionState, bool) {
	for ; conn != nil; conn = inner(conn) {
		if c, ok := conn.(*tls.Conn); ok {
			return c.ConnectionState(), true
		}
	}
	return tls.ConnectionState{}, false
}

// inner returns the connection that one of this package's is around; nil: it is none of
// them.
func inner(conn net.Conn) net.Conn {
	switch c := conn.(type) {
	case *cmux.MuxConn:
		return c.Conn
	case *candidate:
		return c.Conn
	case *counted:
		return c.Conn
	case *awaited:
		return c.Conn
	case *unread.Conn:
		return c.Conn
	case *passage:
		return c.like
	}
	return nil
}
