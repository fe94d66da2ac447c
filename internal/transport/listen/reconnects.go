package listen

import (
	"slices"
	"time"
)

const (
	// reconnectWindow is the time after a GOAWAY within which a new connection from the same client
	// counts as a reconnection. It is shorter than the initial backoff of gRPC clients, which is at
	// least 0.8 s.
	reconnectWindow = 500 * time.Millisecond
	// maxAwaited limits the number of expected reconnections.
	maxAwaited = 1024
	// The pool counts the reconnections that it admitted in the last unusedWindow and that have
	// sent no request. When that count reaches maxUnused, the pool rejects further reconnections.
	maxUnused    = 8
	unusedWindow = 10 * time.Second
)

// reconnects prevents one eviction from triggering an endless chain of evictions.
//
// etcd's Go client reconnects immediately after a GOAWAY, even if it has no request to send. In a
// full pool, that evicts the next idle connection, whose client also reconnects, and so on as fast
// as the server can accept. A completed handshake resets the client's backoff, so only a rejection
// slows it down.
//
// Once enough of these reconnections have gone unused, the pool rejects the first connection that
// follows each GOAWAY. The client retries about a second later and is admitted. Each client above
// the limit then causes about one eviction per second.
//
// Later attempts are not rejected. They are indistinguishable from a new client at the same
// address, or from a client that now has a request, and the growing backoff would lock such clients
// out for minutes.
//
// reconnects is guarded by pool.mu.
type reconnects struct {
	awaited []eviction // evictions whose clients have not reconnected yet, oldest first
	unused  []*conn    // admitted reconnections that had made no request when last checked; at most maxUnused
}

type eviction struct {
	client string
	at     time.Time
}

// expect records that a client was sent a GOAWAY.
func (r *reconnects) expect(client string) {
	if len(r.awaited) < maxAwaited {
		r.awaited = append(r.awaited, eviction{client, time.Now()})
	}
}

// reject reports whether a new connection to a full pool must be rejected.
func (r *reconnects) reject(c *conn) bool {
	r.awaited = slices.DeleteFunc(r.awaited, func(e eviction) bool { return time.Since(e.at) >= reconnectWindow })
	i := slices.IndexFunc(r.awaited, func(e eviction) bool { return e.client == c.client })
	if i < 0 {
		return false
	}
	r.awaited = slices.Delete(r.awaited, i, i+1)
	r.unused = slices.DeleteFunc(r.unused, func(c *conn) bool {
		since, idle := c.idleSince()
		return !idle || since.After(c.admitted) || time.Since(c.admitted) >= unusedWindow
	})
	if len(r.unused) >= maxUnused {
		return true
	}
	r.unused = append(r.unused, c)
	return false
}
