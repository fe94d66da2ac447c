package httpapi

import (
	"context"
	"net"
	"net/http"
	"time"

	"kvd/internal/transport/listen"
)

// Limits of an HTTP/1 connection.
const (
	headerTimeout  = 5 * time.Minute // time to send the request headers; same as in etcd
	maxHeaderBytes = 1 << 20
	maxBodyBytes   = 8 << 20 // per request; only the JSON gateway reads long bodies, and it has its own limit
	idleTimeout    = 10 * time.Minute
)

// Serve serves handler on the listeners until ctx is done. It closes the listeners and returns when
// all requests have finished. The handler must limit the size of request bodies, as the handlers of
// a Server do. If prepare is not nil, it may modify the HTTP server before it starts.
func Serve(ctx context.Context, handler http.Handler, prepare func(*http.Server), listeners ...net.Listener) error {
	server := &http.Server{
		Handler:           handler,
		ReadHeaderTimeout: headerTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
		IdleTimeout:       idleTimeout,
	}
	if prepare != nil {
		prepare(server)
	}
	return listen.ServeHTTP(ctx, server, listeners...)
}
