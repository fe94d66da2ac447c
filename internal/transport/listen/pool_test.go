package listen

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/base/clock"
)

// fakeConn is a connection that can only be closed.
type fakeConn struct {
	net.Conn
	closed atomic.Bool
}

func (c *fakeConn) Close() error        { c.closed.Store(true); return nil }
func (c *fakeConn) LocalAddr() net.Addr { return &net.TCPAddr{} }

// connect offers a client's connection to the pool. It returns the connection, or nil if the pool
// rejects it.
func connect(p *pool, client string, busy bool) *conn {
	c := &conn{Conn: &fakeConn{}, pool: p, client: client, busy: busy}
	if !p.admit(c, nil) {
		return nil
	}
	return c
}

// wantClosed checks which of the connections are closed.
func wantClosed(t *testing.T, conns []*conn, want ...int) {
	t.Helper()
	var got []int
	for i, c := range conns {
		if c.Conn.(*fakeConn).closed.Load() {
			got = append(got, i)
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("closed are %v, want %v", got, want)
	}
}

func TestLongestIdleConnectionIsEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		evicted := 0
		p := newPool(poolOptions{limit: 5, source: "a file", evicted: func() { evicted++ }, log: slog.New(slog.NewTextHandler(&log, nil))})
		var conns []*conn
		for i, client := range []string{"b", "a", "b", "b", "b"} {
			conns = append(conns, connect(p, client, i == 0))
			time.Sleep(time.Minute)
		}
		conns[1].setBusy(false) // It has made a request.
		time.Sleep(time.Minute)
		connect(p, "c", true)
		wantClosed(t, conns, 2)
		conns[3].setBusy(true) // after it was found to be idle
		connect(p, "c", true)
		wantClosed(t, conns, 2, 4)
		connect(p, "c", true)
		wantClosed(t, conns, 1, 2, 4)
		if evicted != 3 {
			t.Errorf("%d evictions are counted", evicted)
		}
		if text := log.String(); strings.Count(text, "\n") != 1 || !strings.Contains(text, `limit=5 limit-from="a file" clients="b has 4, a has 1"`) {
			t.Errorf("the log is\n%s", text)
		}
	})
}

func TestAConnectionWaitsWhileNoneIsIdleAndNoClientHasTwo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPool(poolOptions{limit: 2})
		conns := []*conn{connect(p, "a", true), connect(p, "c", true)}
		began := time.Now()
		time.AfterFunc(time.Hour, func() { conns[1].setBusy(false) })
		connect(p, "b", true)
		if waited := time.Since(began) - time.Hour; waited < minIdle || waited > minIdle+scanInterval {
			t.Errorf("it got in %v after the other's last call", waited)
		}
		wantClosed(t, conns, 1)
	})
}

// deafSession is an idle session whose client ignores GOAWAY.
type deafSession struct{ told string }

func (*deafSession) IdleSince() (time.Time, bool) { return time.Time{}, true }
func (s *deafSession) GoAway(reason string)       { s.told = reason }

func TestEvictedConnectionsThatStayOpenAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPool(poolOptions{limit: 1, source: "a file"})
		var conns []*conn
		var session deafSession
		for range 1 + maxLeaving + 2 {
			c := connect(p, fmt.Sprint(len(conns)), false)
			Track(c, &session)
			conns = append(conns, c)
		}
		wantClosed(t, conns, 0, 1)
		if !strings.Contains(session.told, "the limit is 1 (a file)") {
			t.Errorf("clients got %q", session.told)
		}
		for _, c := range conns {
			c.Close()
		}
		if len(p.conns)+len(p.held)+len(p.leaving) > 0 {
			t.Errorf("%v, %v and %v stay", p.conns, p.held, p.leaving)
		}
	})
}

func TestOneClientMayFillThePoolUntilAnotherConnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPool(poolOptions{limit: 4})
		var conns []*conn
		for range 4 {
			conns = append(conns, connect(p, "greedy", true))
			time.Sleep(time.Second)
		}
		time.AfterFunc(maxBlock/2, func() { conns[0].Close() })
		if conns[0] = connect(p, "greedy", true); conns[0] == nil {
			t.Fatal("a burst does not wait for a slot")
		}
		began := time.Now()
		for range 100 {
			if connect(p, "greedy", true) != nil {
				t.Fatal("admitted beyond the limit")
			}
		}
		for i := range 2 {
			if connect(p, "root", true) == nil || time.Since(began) > maxBlock {
				t.Errorf("root has %d connections after %v", i, time.Since(began))
			}
		}
		if connect(p, "root", true) != nil {
			t.Error("root gets more than its share")
		}
		wantClosed(t, conns, 0, 3) // the newest
	})
}

func TestConnectionFloodDoesNotBlockOtherClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPool(poolOptions{limit: 4})
		began := time.Now()
		conns := []*conn{connect(p, "app", true), connect(p, "flood", true), connect(p, "flood", false), connect(p, "flood", true)}
		for range 100 {
			if connect(p, "flood", true) != nil {
				t.Fatal("admitted beyond the limit")
			}
		}
		if connect(p, "app", true) == nil || time.Since(began) > 0 {
			t.Errorf("the other client was rejected, or waited %v", time.Since(began))
		}
		wantClosed(t, conns, 2) // the one without a request
	})
}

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

// slowCloseConn counts how often it is closed while another connection is being closed.
type slowCloseConn struct {
	net.Conn
	closing, together *atomic.Int64
}

func (c slowCloseConn) Close() error {
	if c.closing.Add(1) > 1 {
		c.together.Add(1)
	}
	runtime.Gosched()
	c.closing.Add(-1)
	return nil
}

func TestPoolClosesOneSocketAtATime(t *testing.T) {
	const clients = 1000
	p := newPool(poolOptions{limit: clients})
	var closing, together atomic.Int64
	var leaving sync.WaitGroup
	now := make(chan struct{})
	for range clients {
		c := &conn{Conn: slowCloseConn{closing: &closing, together: &together}, pool: p}
		p.admit(c, nil)
		leaving.Go(func() { <-now; c.Close() })
	}
	close(now)
	leaving.Wait()
	if together.Load() > 0 || len(p.conns) > 0 {
		t.Errorf("%d sockets were closed while another was, %d are left", together.Load(), len(p.conns))
	}
}
