package http2

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
)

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
