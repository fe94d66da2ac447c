package listen

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/base/clock"
)

// goSession is the session of a client that reconnects after a GOAWAY.
type goSession struct {
	lastRequest time.Time
	evicted     chan struct{}
}

func (s *goSession) IdleSince() (time.Time, bool) { return s.lastRequest, true }
func (s *goSession) GoAway(string)                { close(s.evicted) }

// goClients behave like etcd's Go client: each reconnects immediately, and backs off when it is
// rejected.
type goClients struct {
	pool               *pool
	request            bool // whether each connection makes a request
	admitted, rejected atomic.Int64
	lockedOut          atomic.Bool // a client was rejected more than three times in a row
}

func (g *goClients) run(ctx context.Context, address string, jitter time.Duration) {
	backoff := time.Second
	for clock.Sleep(ctx, time.Millisecond) == nil {
		s := &goSession{evicted: make(chan struct{})}
		c := &conn{Conn: &fakeConn{}, pool: g.pool, client: address, session: s}
		if !g.pool.admit(c, ctx.Done()) {
			g.rejected.Add(1)
			_ = clock.Sleep(ctx, backoff+jitter)
			if backoff = backoff * 8 / 5; backoff > 5*time.Second {
				g.lockedOut.Store(true)
			}
			continue
		}
		g.admitted.Add(1)
		backoff = time.Second
		if g.request {
			c.mu.Lock()
			s.lastRequest = time.Now().Add(time.Nanosecond)
			c.mu.Unlock()
		}
		select {
		case <-s.evicted:
		case <-ctx.Done():
		}
		c.Close()
	}
}

// start runs 200 clients, spread over the given number of addresses, until the test ends.
func (g *goClients) start(t *testing.T, addresses int) {
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	for i := range 200 {
		running.Go(func() { g.run(t.Context(), fmt.Sprint(i%addresses), time.Duration(i)*997*time.Microsecond) })
		time.Sleep(17 * time.Millisecond)
	}
}

func TestEvictingIdleClientsStartsNoReconnectStorm(t *testing.T) {
	for _, addresses := range []int{1, 7, 200} {
		t.Run(fmt.Sprint(addresses, " addresses"), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := &goClients{pool: newPool(poolOptions{limit: 184})}
				g.start(t, addresses)
				time.Sleep(unusedWindow)
				g.admitted.Store(0)
				const seconds = 60
				for i := range seconds / 10 {
					time.Sleep(10 * time.Second)
					began := time.Now()
					c := connect(g.pool, fmt.Sprint("new", i), true)
					if c == nil || time.Since(began) > scanInterval {
						t.Fatalf("a new client is rejected, or has waited %v", time.Since(began))
					}
					c.Close()
				}
				if rate := g.admitted.Load() / seconds; rate > 20 {
					t.Errorf("%d reconnections are admitted per second, for 16 clients too many", rate)
				}
				if g.lockedOut.Load() {
					t.Error("a client is rejected again and again")
				}
			})
		})
	}
}

func TestEvictedClientsThatMakeRequestsAreNotRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &goClients{pool: newPool(poolOptions{limit: 199}), request: true}
		g.start(t, 200)
		time.Sleep(10 * time.Second)
		if admitted, rejected := g.admitted.Load(), g.rejected.Load(); admitted < 1000 || rejected > 0 {
			t.Errorf("%d connections were admitted, and %d rejected", admitted, rejected)
		}
	})
}
