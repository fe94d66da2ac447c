package http2

import (
	"io"
	"testing"
	"testing/synctest"
	"time"
)

// heldExchange waits for the test to resume it.
type heldExchange struct{ echoExchange }

func (e *heldExchange) Begin(h *Header, timeout string, came time.Time) {
	e.echoExchange.Begin(h, timeout, came)
	e.Hold()
}

func TestPausedConnectionSurvivesTheKeepAliveTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, held := echoOptions(), &heldExchange{}
		o.New, o.Pause = func(any) Exchange { return held }, func(any) bool { return true }
		s, l, end := inMemory(t, o)
		defer end()
		c := greet(t, dialInMemory(t, l))
		c.request(1, "/never", false)
		go io.Copy(io.Discard, c.conn)
		connsAfter := func() int {
			time.Sleep(3 * o.KeepAlive)
			synctest.Wait()
			s.mu.Lock()
			defer s.mu.Unlock()
			return len(s.conns)
		}
		if connsAfter() != 1 {
			t.Fatal("it is closed while it is not read")
		}
		if held.Resume(); connsAfter() != 0 {
			t.Error("it stays, though it is read and its client is silent")
		}
	})
}
