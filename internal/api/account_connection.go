package api

import (
	"cmp"
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/api/admission"
	"kvd/internal/api/usage"
	"kvd/internal/state/auth"
	"kvd/internal/transport/rpc"
)

// connection tracks which accounts a client connection is charged to. It is charged to the client's
// host until the first authenticated request, and from then on to every user who has sent a request
// on it. A proxy's connection outlives the proxy's clients, so it can also be released from a
// user's account; see releaseIdle.
type connection struct {
	host  *account
	probe rpc.Probe
	last  atomic.Pointer[account] // the user who sent the latest request
	// shared means that the connection belongs to a proxy: either the user agent says so, or
	// several users have sent requests on it.
	shared atomic.Bool

	mu     sync.Mutex
	users  map[*account]*connectionUse
	closed bool
}

// connectionUse records one user's activity on a connection.
type connectionUse struct {
	streams  int
	lastCall time.Time // kept current only if the connection is shared
}

// proxyAgent is the prefix of the user agent of kvd's proxy.
const proxyAgent = "kvd-proxy/"

// connect implements rpc.Options.Connect.
func (as *accounts) connect(p rpc.Peer, probe rpc.Probe) rpc.Conn {
	c := &connection{host: as.ofPeer(p), probe: probe}
	c.host.connections.Add(1)
	c.host.liveness.add(c)
	return c
}

// isChargedTo reports whether the connection is already charged to a, so that addUser can be skipped.
// It takes no lock.
func (c *connection) isChargedTo(a *account) bool { return c.last.Load() == a && !c.shared.Load() }

// addUser charges the connection to a user, unless that would exceed the user's connection limit.
// See addWithin for the meaning of absent.
func (c *connection) addUser(ctx context.Context, a *account, limits []auth.Limit, absent func() int64) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil
	}
	if c.users[a] == nil {
		if err := addWithin(&a.connections, limits, usage.Connections, absent()); err != nil {
			return err
		}
		if c.users == nil {
			c.users = map[*account]*connectionUse{}
			c.host.connections.Add(-1)
			c.host.liveness.remove(c)
		}
		c.users[a] = &connectionUse{}
		a.liveness.add(c)
		agent := rpc.Metadata(ctx, "user-agent")
		if len(c.users) > 1 || len(agent) > 0 && strings.HasPrefix(agent[0], proxyAgent) {
			c.shared.Store(true)
		}
	}
	c.users[a].lastCall = time.Now()
	c.last.Store(a)
	return nil
}

// holdStream keeps the connection charged to a user until done is called.
func (c *connection) holdStream(a *account) (done func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	use := c.users[a]
	if use == nil {
		return func() {}
	}
	use.streams++
	return func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		use.streams--
	}
}

// sharedIdle is the minimum time for which a shared connection stays charged to a user after that
// user's last request.
const sharedIdle = time.Second

// releaseIdle releases a shared connection from the account of a user who has neither an open
// stream nor a recent request on it. It returns false if it has just released the connection or may
// do so in a later call. It returns true if there is nothing to release.
func (c *connection) releaseIdle(a *account, since time.Time) (inUse bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	use := c.users[a]
	if use == nil || !c.shared.Load() || use.streams > 0 || use.lastCall.After(since) {
		return true
	}
	if time.Since(use.lastCall) >= sharedIdle {
		c.removeUserLocked(a)
	}
	return false
}

func (c *connection) removeUserLocked(a *account) {
	delete(c.users, a)
	a.connections.Add(-1)
	a.liveness.remove(c)
}

// Account implements rpc.Conn. A message occupies memory before its caller is known, so it is
// charged to the connection's latest user.
func (c *connection) Account() *admission.Account { return &cmp.Or(c.last.Load(), c.host).Account }

// Close implements rpc.Conn.
func (c *connection) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	if c.users == nil {
		c.host.connections.Add(-1)
		c.host.liveness.remove(c)
	}
	for a := range c.users {
		c.removeUserLocked(a)
	}
}
