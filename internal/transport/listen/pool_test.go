package listen

import (
	"bytes"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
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
