package http2

import (
	"net"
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
