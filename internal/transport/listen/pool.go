package listen

import (
	"cmp"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// minIdle is how long a new or recently used connection is protected from idle eviction. It
	// gives the client time to send a request.
	minIdle = time.Second
	// scanInterval is the minimum time between scans for idle connections. A scan inspects every
	// connection.
	scanInterval = 250 * time.Millisecond
	// maxLeaving is the number of evicted connections that may stay open, above the limit, while
	// their clients read the GOAWAY. Their descriptors count toward reservedFiles.
	maxLeaving = 16
	// A connection that waits for a slot blocks the accept queue. A client that holds every slot
	// may block the queue for maxBlock in each blockPeriod. A short burst of connections from that
	// client can then wait for slots, but cannot lock out the clients queued behind it.
	maxBlock    = 2 * time.Second
	blockPeriod = 10 * time.Second
	// warnInterval is the minimum time between warnings that a pool is full.
	warnInterval = 10 * time.Minute
	// namedClients is the number of clients listed in that warning.
	namedClients = 3
)

// pool enforces the connection limit for the ports of one role. When the pool is full, it handles a
// new connection as follows:
//
//  1. It rejects an immediate reconnection if evicted clients keep reconnecting without making
//     requests (see reconnects).
//  2. It evicts the connection that has had no open request for the longest time. It does not
//     matter whether that connection has sent nothing, part of a request or many requests.
//  3. If no connection is idle, it evicts a connection of the client that has the most.
//  4. If the new connection's client already has its fair share, the connection waits or is
//     rejected (see mayWaitLocked).
type pool struct {
	poolOptions

	// closing serializes the closing of sockets. When thousands of clients disconnect at once,
	// their goroutines wait on this lock instead of competing with other clients' requests for the
	// CPUs.
	closing sync.Mutex

	mu               sync.Mutex
	conns            map[*conn]struct{} // at most limit entries
	held             map[string]int     // number of connections per client
	leaving          []*conn            // evicted but still open, oldest first
	idle             []idleConn         // found by the last scan, longest idle first
	freed            chan struct{}      // closed when a connection ends; nil if no Accept is waiting
	reconnects       reconnects
	scanned          time.Time
	warned           time.Time
	blockPeriodStart time.Time // start of the current blockPeriod
}

type poolOptions struct {
	limit   int
	source  string // the setting that determines the limit, for messages
	evicted func() // may be nil
	log     *slog.Logger
}

type idleConn struct {
	conn  *conn
	since time.Time
}

// newPool returns a pool, or nil if there is no limit.
func newPool(o poolOptions) *pool {
	if o.limit == 0 {
		return nil
	}
	o.source = cmp.Or(o.source, "fixed")
	o.log = cmp.Or(o.log, slog.New(slog.DiscardHandler))
	return &pool{poolOptions: o, conns: map[*conn]struct{}{}, held: map[string]int{}}
}

// admit waits for a slot for a connection. It returns false if the connection is rejected or stop
// is closed.
func (p *pool) admit(c *conn, stop <-chan struct{}) bool {
	for {
		admitted, retry := p.tryAdmit(c)
		if retry == nil {
			return admitted
		}
		select {
		case <-retry:
		case <-time.After(scanInterval):
		case <-stop:
			return false
		}
	}
}

// tryAdmit admits or rejects a connection. If the connection must wait instead, it returns a
// channel that is closed when a slot is freed.
func (p *pool) tryAdmit(c *conn) (admitted bool, retry <-chan struct{}) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.conns) >= p.limit {
		p.warnLocked(c)
		if p.reconnects.reject(c) {
			return false, nil
		}
		if !p.evictIdleLocked() && !p.evictForShareLocked(c.client) {
			if !p.mayWaitLocked(c.client) {
				return false, nil
			}
			if p.freed == nil {
				p.freed = make(chan struct{})
			}
			return false, p.freed
		}
	}
	c.admitted = time.Now()
	p.conns[c] = struct{}{}
	p.held[c.client]++
	return true, nil
}

// evictIdleLocked evicts the connection that has been idle for the longest, if there is one.
func (p *pool) evictIdleLocked() bool {
	for len(p.idle) > 0 || p.scanLocked() {
		next := p.idle[0]
		p.idle[0] = idleConn{}
		p.idle = p.idle[1:]
		if _, open := p.conns[next.conn]; !open {
			continue
		}
		if since, idle := next.conn.idleSince(); idle && since.Equal(next.since) {
			p.evictLocked(next.conn, "this connection is idle")
			return true
		}
	}
	return false
}

// scanLocked collects the idle connections and reports whether it found any. It does nothing if the
// last scan was recent. Between scans, p.idle still begins with the connection that has been idle
// longest, because any connection that becomes idle later would sort after all of its entries.
func (p *pool) scanLocked() bool {
	now := time.Now()
	if now.Sub(p.scanned) < scanInterval {
		return false
	}
	p.scanned = now
	for c := range p.conns {
		if since, idle := c.idleSince(); idle && now.Sub(since) >= minIdle {
			p.idle = append(p.idle, idleConn{c, since})
		}
	}
	slices.SortFunc(p.idle, func(a, b idleConn) int { return a.since.Compare(b.since) })
	return len(p.idle) > 0
}

// evictForShareLocked evicts a connection of the client that has the most connections. It does so
// only if that client would still have at least as many as the requesting client, counting the new
// connection. It evicts the newest idle connection, or the newest connection if none is idle.
func (p *pool) evictForShareLocked(requester string) bool {
	largest := requester
	for client, held := range p.held {
		if held > p.held[largest] {
			largest = client
		}
	}
	if p.held[largest] <= p.held[requester]+1 {
		return false
	}
	var victim *conn
	var victimIdle bool
	for c := range p.conns {
		if c.client != largest {
			continue
		}
		_, idle := c.idleSince()
		if victim == nil || idle && !victimIdle || idle == victimIdle && c.admitted.After(victim.admitted) {
			victim, victimIdle = c, idle
		}
	}
	p.evictLocked(victim, largest+" has the most connections")
	return true
}

// mayWaitLocked reports whether a connection that cannot get a slot now may wait for one.
func (p *pool) mayWaitLocked(requester string) bool {
	// If every client has only one connection, none can be evicted for fairness. The connections
	// queued behind this one would have to wait too, so blocking them costs nothing.
	if len(p.held) == len(p.conns) {
		return true
	}
	if p.held[requester] < len(p.conns) {
		return false
	}
	if time.Since(p.blockPeriodStart) >= blockPeriod {
		p.blockPeriodStart = time.Now()
	}
	return time.Since(p.blockPeriodStart) < maxBlock
}

// evictLocked frees a connection's slot. If the connection has a Session, the client is sent a
// GOAWAY, and the connection stays open until its server closes it or maxLeaving further
// connections are evicted.
func (p *pool) evictLocked(c *conn, why string) {
	p.removeLocked(c)
	if p.evicted != nil {
		p.evicted()
	}
	if c.goAway(fmt.Sprintf("too_many_connections: %s, and the limit is %d (%s)", why, p.limit, p.source)) {
		p.reconnects.expect(c.client)
		p.leaving = append(p.leaving, c)
		if len(p.leaving) <= maxLeaving {
			return
		}
		c = p.leaving[0]
		p.leaving = slices.Delete(p.leaving, 0, 1)
	}
	c.Conn.Close() // its server sees the resulting error
}

// release removes a closed connection from the pool. It may be called more than once.
func (p *pool) release(c *conn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.leaving = slices.DeleteFunc(p.leaving, func(other *conn) bool { return other == c })
	if p.removeLocked(c) && p.freed != nil {
		close(p.freed)
		p.freed = nil
	}
}

func (p *pool) removeLocked(c *conn) bool {
	if _, open := p.conns[c]; !open {
		return false
	}
	delete(p.conns, c)
	p.held[c.client]--
	if p.held[c.client] == 0 {
		delete(p.held, c.client)
	}
	return true
}

// warnLocked logs that the pool is full, and lists the clients with the most connections.
func (p *pool) warnLocked(c *conn) {
	if time.Since(p.warned) < warnInterval {
		return
	}
	p.warned = time.Now()
	clients := slices.SortedFunc(maps.Keys(p.held), func(a, b string) int {
		return cmp.Or(cmp.Compare(p.held[b], p.held[a]), cmp.Compare(a, b))
	})
	clients = clients[:min(len(clients), namedClients)]
	for i, client := range clients {
		clients[i] = fmt.Sprintf("%s has %d", client, p.held[client])
	}
	p.log.Warn("too many connections; closing idle connections first, then those of the client that has the most",
		"address", c.LocalAddr().String(), "limit", p.limit, "limit-from", p.source, "clients", strings.Join(clients, ", "))
}

// Session is a server's view of a connection. Its methods must not block or close the connection
// themselves.
type Session = interface {
	// IdleSince returns the start time of the last request, or the zero time if there was none, and
	// reports whether no request is open.
	IdleSince() (time.Time, bool)
	// GoAway tells the client to reconnect. The connection closes after its open requests finish.
	GoAway(reason string)
}

// Track registers the Session of a connection. The port queries the session only when it reaches
// its connection limit, so tracking adds no cost to requests. Without Track or PrepareHTTP, a
// connection always counts as idle.
func Track(conn net.Conn, s Session) {
	c := connOf(conn)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.session = s
}

func (c *conn) setBusy(busy bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.busy = busy
	c.used = time.Now()
}

// idleSince returns the time of the connection's last activity and reports whether it is idle. The
// caller must hold pool.mu.
func (c *conn) idleSince() (time.Time, bool) {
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

// goAway tells the client to reconnect. It returns false if the connection has no Session to do
// that.
func (c *conn) goAway(reason string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.session != nil {
		c.session.GoAway(reason)
	}
	return c.session != nil
}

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
