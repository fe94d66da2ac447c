package listen

import (
	"crypto/tls"
	"net"
	"slices"
	"sync"
)

// Guests are the clients of a port that offer one protocol alone, for which they need no
// certificate. They never reach whom the port is for: Guests is the listener that has them.
// Terms.Guests must name the protocol, too.
type Guests struct {
	mu    sync.Mutex
	conns chan net.Conn // closed by Close
	ended bool
}

// waitingGuests is how many guests wait to be accepted; further ones are sent away.
const waitingGuests = 16

// NewGuests makes a listener. The server that accepts from it closes it.
func NewGuests() *Guests { return &Guests{conns: make(chan net.Conn, waitingGuests)} }

// letGuestsIn makes a configuration have another one for guests, who show no certificate.
// They resume no session, and none of theirs can be resumed. shown is the certificate that they see; nil:
// the one that all see.
func letGuestsIn(config *tls.Config, protocol string, shown *tls.Certificate) {
	forGuests := config.Clone()
	forGuests.ClientAuth, forGuests.ClientCAs, forGuests.VerifyConnection = tls.NoClientCert, nil, nil
	forGuests.NextProtos, forGuests.SessionTicketsDisabled = []string{protocol}, true
	if shown != nil {
		forGuests.Certificates = []tls.Certificate{*shown}
	}
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if slices.Equal(hello.SupportedProtos, []string{protocol}) {
			return forGuests, nil
		}
		return nil, nil
	}
}

// isGuest reports whether a connection is one of a guest, who must reach no other server.
func (c *Credentials) isGuest(conn net.Conn) bool {
	secured, ok := conn.(*tls.Conn)
	return ok && c.terms.Guests != "" && secured.ConnectionState().NegotiatedProtocol == c.terms.Guests
}

// offer hands a guest over. It never waits, so guests delay no handshake: a guest that finds
// no room is closed, as are all without a listener for guests.
func (g *Guests) offer(conn net.Conn) {
	if g != nil {
		g.mu.Lock()
		defer g.mu.Unlock()
		if !g.ended {
			select {
			case g.conns <- conn:
				return
			default:
			}
		}
	}
	conn.Close() // it was never in use
}

// Accept implements net.Listener.
func (g *Guests) Accept() (net.Conn, error) {
	conn, ok := <-g.conns
	if !ok {
		return nil, net.ErrClosed
	}
	return conn, nil
}

// Close implements net.Listener.
func (g *Guests) Close() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.ended {
		return nil
	}
	g.ended = true
	close(g.conns)
	for conn := range g.conns {
		conn.Close() // it was never accepted
	}
	return nil
}

// Addr implements net.Listener. The port has the address.
func (g *Guests) Addr() net.Addr { return guestAddress{} }

type guestAddress struct{}

func (guestAddress) Network() string { return "tcp" }
func (guestAddress) String() string  { return "guests" }
