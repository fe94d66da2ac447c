package http2

import (
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
)

func TestSessionReportsIdlenessAndGoAwayWaitsForRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, sessions := echoOptions(), make(chan Session, 1)
		o.Track = func(_ net.Conn, s Session) { sessions <- s }
		_, l, end := inMemory(t, o)
		defer end()
		c := greet(t, dialInMemory(t, l))
		session := <-sessions
		want := func(since time.Time, idle bool) {
			t.Helper()
			synctest.Wait()
			if gotSince, got := session.IdleSince(); got != idle || !gotSince.Equal(since) {
				t.Errorf("idle: %v since %v, want %v since %v", got, gotSince, idle, since)
			}
		}
		want(time.Time{}, true)
		time.Sleep(time.Minute)
		requested := time.Now()
		c.request(1, "/now", true)
		c.response(1)
		time.Sleep(time.Minute)
		c.ok(c.WritePing(false, [8]byte{})) // A ping is not a request.
		want(requested, true)
		c.request(3, "/slow", true)
		want(time.Now(), false)

		session.GoAway("no room")
		c.request(5, "/now", true)
		if code, text := c.goAway(); code != http2.ErrCodeNo || text != "no room" {
			t.Errorf("GOAWAY has %v, %q", code, text)
		}
		if c.response(3) == "" {
			t.Error("the open request got no response")
		}
		if f, err := c.ReadFrame(); err != io.EOF { //nolint:errorlint // the framer returns the error unwrapped
			t.Errorf("then comes %v, %v", f, err)
		}
	})
}
