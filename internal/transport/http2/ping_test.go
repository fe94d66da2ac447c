package http2

import (
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
)

func TestAProbeClosesOnlyAConnectionThatDoesNotRespond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, probes := echoOptions(), make(chan Probe, 1)
		o.Opened = func(_ net.Conn, p Probe) any {
			probes <- p
			return nil
		}
		_, l, end := inMemory(t, o)
		defer end()
		c := greet(t, dialInMemory(t, l))
		probe := <-probes
		synctest.Wait()

		responded := probe(time.Second)
		ping := await[*http2.PingFrame](c)
		time.Sleep(time.Second / 2)
		if responded() {
			t.Error("it has responded before its response")
		}
		c.ok(c.WritePing(true, ping.Data))
		time.Sleep(time.Second)
		if !responded() {
			t.Error("its response does not count")
		}

		began := time.Now()
		responded = probe(time.Second)
		await[*http2.PingFrame](c)
		if f, err := c.ReadFrame(); err == nil || time.Since(began) != time.Second || responded() {
			t.Errorf("after %v without a response: %v, %v", time.Since(began), f, err)
		}
	})
}

// Every ping is acknowledged eventually. It is acknowledged immediately if that may enlarge a
// window for which data is waiting.
func TestWindowPingsWaitOnAQuietConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, l, end := inMemory(t, echoOptions())
		defer end()
		c := greet(t, dialInMemory(t, l))

		ping := [8]byte([]byte(windowPing))
		responded := func(want time.Duration) {
			t.Helper()
			began := time.Now()
			f := await[*http2.PingFrame](c)
			if took := time.Since(began); !f.IsAck() || f.Data != ping || took != want {
				t.Errorf("after %v, not %v, comes %v with %q", took, want, f, f.Data)
			}
		}
		c.request(1, "/now", true)
		c.response(1)
		c.ok(c.WritePing(false, ping))
		responded(windowPingDelay)

		c.ok(c.WritePing(false, ping))
		c.ok(c.WritePing(false, ping))
		responded(0)
		responded(windowPingDelay)

		c.request(3, "/now", false) // The response is larger than the client's window.
		body := strings.Repeat("x", maxFrame)
		for range 4 {
			c.ok(c.WriteData(3, false, []byte(body)))
		}
		c.ok(c.WriteData(3, true, []byte(body)))
		c.ok(c.WritePing(false, ping))
		responded(0)
	})
}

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
