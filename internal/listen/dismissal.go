package listen

import (
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"time"
)

// dismissalGrace is how long a connection stays open whose certificate is not accepted any more. After a
// renewal that is so for every connection from before: its calls are answered meanwhile, and further
// ones come by a new connection.
const dismissalGrace = 5 * time.Second

// Dismissal returns a context that ends when the client of a connection is to connect anew. Who serves
// the connection tells the client so; it is closed soon in any case.
func Dismissal(conn net.Conn) context.Context {
	for ; conn != nil; conn = inner(conn) {
		switch c := conn.(type) {
		case *tls.Conn:
			return Dismissal(c.NetConn())
		case *passage: // the client is told on the connection that it has made
			return context.Background()
		case *awaited:
			if c.known == nil {
				return context.Background()
			}
			if by := c.known.find(c); by != nil {
				return by.dismissed
			}
		}
	}
	return context.Background()
}

// dismissalKey is where TellDismissed keeps the Dismissal of a connection.
type dismissalKey struct{}

// TellDismissed makes a web server close a connection that is dismissed after its next answer. To be
// called once, before the server serves.
func TellDismissed(server *http.Server) {
	inner, handler := server.ConnContext, server.Handler
	server.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		if inner != nil {
			ctx = inner(ctx, conn)
		}
		return context.WithValue(ctx, dismissalKey{}, Dismissal(conn))
	}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if DismissalOf(r).Err() != nil {
			w.Header().Set("Connection", "close") // GOAWAY in HTTP/2
		}
		handler.ServeHTTP(w, r)
	})
}

// DismissalOf returns the Dismissal of a request's connection, for answers that have no end of their own.
func DismissalOf(r *http.Request) context.Context {
	if dismissal, ok := r.Context().Value(dismissalKey{}).(context.Context); ok {
		return dismissal
	}
	return context.Background()
}
