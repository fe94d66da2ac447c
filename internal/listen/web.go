package listen

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"time"
)

// webGrace is the time for requests to come and to finish, each, when a web server stops.
const webGrace = time.Second

// connKey is the key of a request's connection in its context.
type connKey struct{}

// ServeHTTP runs a web server on listeners, which it closes, until ctx ends, and returns when all
// requests have ended. See PrepareHTTP for what the requests carry.
func ServeHTTP(ctx context.Context, server *http.Server, listeners ...net.Listener) error {
	awaitRequests := PrepareHTTP(server)
	failed := make(chan error, len(listeners))
	var serving sync.WaitGroup
	for _, l := range listeners {
		serving.Go(func() {
			if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) && ctx.Err() == nil {
				failed <- fmt.Errorf("serve HTTP on %s: %w", l.Addr(), err)
			}
		})
	}
	var err error
	select {
	case <-ctx.Done():
	case err = <-failed:
	}
	awaitRequests(webGrace)
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), webGrace)
	defer cancel()
	if server.Shutdown(last) != nil {
		server.Close() //nolint:errcheck // it ends what did not end by itself
	}
	serving.Wait()
	return err
}

// PrepareHTTP ties a web server to the ports that it will serve, by its ConnContext and ConnState.
// Requests carry their TLS state, which package http does not find behind a Split, and answer UserOf and
// DismissalOf. A connection is idle unless a request's header is complete, and a dismissed one is closed
// after its next answer.
//
// A server that shuts down does not answer what it reads from then on. So the result waits, up to a
// limit, until the first request of each connection has reached the handler.
func PrepareHTTP(server *http.Server) (awaitRequests func(limit time.Duration)) {
	var unused connSet[net.Conn]
	server.ConnContext = func(ctx context.Context, accepted net.Conn) context.Context {
		unused.add(accepted)
		return context.WithValue(ctx, connKey{}, accepted)
	}
	server.ConnState = func(accepted net.Conn, state http.ConnState) {
		if state == http.StateClosed {
			unused.remove(accepted)
		} else if state != http.StateNew {
			connOf(accepted).setBusy(state != http.StateIdle)
		}
	}
	handler := server.Handler
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		accepted := acceptedOf(r)
		unused.remove(accepted)
		if c := connOf(accepted); r.TLS == nil && c.secured != nil {
			r.TLS = new(c.secured.ConnectionState())
		}
		if Dismissal(accepted).Err() != nil {
			w.Header().Set("Connection", "close")
		}
		handler.ServeHTTP(w, r)
	})
	return unused.awaitEmpty
}

// acceptedOf returns the connection of a request; nil without PrepareHTTP.
func acceptedOf(r *http.Request) net.Conn {
	accepted, _ := r.Context().Value(connKey{}).(net.Conn)
	return accepted
}

// UserOf returns the LocalUser of a request's connection.
func UserOf(r *http.Request) string { return LocalUser(acceptedOf(r)) }

// DismissalOf returns the Dismissal of a request's connection, for answers that have no end of their own.
func DismissalOf(r *http.Request) context.Context { return Dismissal(acceptedOf(r)) }
