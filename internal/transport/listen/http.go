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

// httpGrace is used twice when an HTTP server stops: as the time for pending requests to arrive, and
// as the time for them to finish.
const httpGrace = time.Second

// connKey is the context key for a request's connection.
type connKey struct{}

// ServeHTTP runs an HTTP server on the listeners until ctx is done. It closes the listeners and
// returns when all requests have finished. It calls PrepareHTTP on the server.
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
	awaitRequests(httpGrace)
	last, cancel := context.WithTimeout(context.WithoutCancel(ctx), httpGrace)
	defer cancel()
	if server.Shutdown(last) != nil {
		server.Close() //nolint:errcheck // aborts the remaining requests
	}
	serving.Wait()
	return err
}

// PrepareHTTP connects an HTTP server to this package's ports by setting its ConnContext and
// ConnState hooks and wrapping its handler. The effects are:
//
//   - Requests carry their TLS state, which net/http cannot find behind a Split.
//   - UserOf and DismissalOf work on requests.
//   - A connection counts as idle except while it has a request whose header is complete.
//   - A dismissed connection is closed after its next response.
//   - Options.MovedPath is enforced.
//   - The body of a request that was abandoned in the kernel cannot be read (see queuedBody).
//
// Once a server has begun to shut down, it does not respond to any further request that it reads.
// The returned function therefore waits, up to a time limit, until the first request of every
// connection has reached the handler.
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
		if only := connOf(accepted).onlyPath; only != "" && r.RequestURI != only {
			// A member would take status 403 for its removal.
			http.Error(w, "the client certificate does not name the client's address", http.StatusMisdirectedRequest)
			return
		}
		if Queued(accepted) {
			r = r.Clone(r.Context()) // The server examines the original's body.
			r.Body = queuedBody{r.Body, connOf(accepted).Conn}
		}
		handler.ServeHTTP(w, r)
	})
	return unused.awaitEmpty
}

// acceptedOf returns the connection of a request, or nil if PrepareHTTP was not called.
func acceptedOf(r *http.Request) net.Conn {
	accepted, _ := r.Context().Value(connKey{}).(net.Conn)
	return accepted
}

// UserOf returns the LocalUser of a request's connection.
func UserOf(r *http.Request) string { return LocalUser(acceptedOf(r)) }

// DismissalOf returns the Dismissal of a request's connection. Handlers that stream indefinitely
// use it to know when to stop.
func DismissalOf(r *http.Request) context.Context { return Dismissal(acceptedOf(r)) }
