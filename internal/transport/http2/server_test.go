package http2

import (
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"kvd/internal/testkit"
)

func TestResponsesRespectTheClientsWindows(t *testing.T) {
	_, address := serveTCP(t, echoOptions())
	c := dial(t, address)
	c.request(1, "/", false)
	long := strings.Repeat("0123456789", 20_000)
	for b := []byte(long); len(b) > 0; {
		n := min(len(b), maxFrame)
		c.ok(c.WriteData(1, n == len(b), b[:n]))
		b = b[n:]
	}
	c.request(3, "/now", true) // A short response does not wait for a long one.
	var got, short []byte
	opened := false
	for {
		f, err := c.ReadFrame()
		c.ok(err)
		d, ok := f.(*http2.DataFrame)
		if !ok {
			if f.Header().StreamID == 1 && f.Header().Flags.Has(http2.FlagHeadersEndStream) {
				break
			}
			continue
		}
		if d.StreamID == 3 {
			short = append(short, d.Data()...)
		} else {
			got = append(got, d.Data()...)
		}
		switch {
		case len(got) == defaultWindow && len(short) == 0:
			c.ok(c.WriteWindowUpdate(0, 100)) // The long response must not use this window.
		case !opened && len(got)+len(short) >= defaultWindow:
			opened = true
			c.ok(c.WriteWindowUpdate(0, 1<<20))
			c.ok(c.WriteWindowUpdate(1, 1<<20))
		}
	}
	if string(got) != long {
		t.Errorf("%d bytes come back of %d", len(got), len(long))
	}
	if len(short) == 0 {
		t.Error("the short response arrived after the long one")
	}
}

func TestResetOfAnUnopenedStreamDisturbsNoRequest(t *testing.T) {
	_, address := serveTCP(t, echoOptions())
	c := dial(t, address)
	c.request(1, "/now", false)
	c.ok(c.WriteRSTStream(5, http2.ErrCodeCancel))
	c.request(3, "/now", false) // The reset of stream 5 has overtaken this request.
	c.request(7, "/now", false)
	for _, stream := range []uint32{1, 3, 7} {
		c.ok(c.WriteData(stream, true, []byte("body")))
		if got := c.response(stream); got != "body" {
			t.Errorf("the response on stream %d is %q", stream, got)
		}
	}
}

// This holds even though the reading goroutine produces the response.
func TestSlowResponseDoesNotDelayOthers(t *testing.T) {
	release := make(chan struct{})
	o := echoOptions()
	o.New = func(any) Exchange { return &slowExchange{release: release} }
	_, address := serveTCP(t, o)
	c := dial(t, address)
	c.request(1, "/now", true, "slow", "yes")
	c.request(3, "/now", true)
	if got := c.response(3); got == "" {
		t.Error("the second request got no response")
	}
	close(release)
	if got := c.response(1); got == "" {
		t.Error("the first request got no response")
	}
	c.request(5, "/now", true)
	if got := c.response(5); got == "" {
		t.Error("the third request got no response")
	}
}

type slowExchange struct {
	echoExchange
	release chan struct{}
}

func (e *slowExchange) Run() (finished bool) {
	if slices.ContainsFunc(e.header.Fields, func(f hpack.HeaderField) bool { return f.Name == "slow" }) {
		<-e.release
	}
	return e.echoExchange.Run()
}

// Draining also accepts requests that are already in flight.
func TestDrainLetsRequestsFinish(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, l, end := inMemory(t, echoOptions())
		defer end()
		c := greet(t, dialInMemory(t, l))
		c.request(1, "/slow", false)
		c.ok(c.WritePing(false, [8]byte{7}))
		await[*http2.PingFrame](c) // The request has now arrived.
		drained := make(chan struct{})
		go func() { s.Drain(); close(drained) }()
		if code, text := c.goAway(); code != http2.ErrCodeNo || text != "graceful_stop" {
			t.Errorf("the client got %v, %q", code, text)
		}
		c.request(3, "/slow", true) // sent as if before the client saw GOAWAY
		f, err := c.ReadFrame()
		c.ok(err)
		c.ok(c.WritePing(true, f.(*http2.PingFrame).Data))
		f, err = c.ReadFrame()
		c.ok(err)
		if f, ok := f.(*http2.GoAwayFrame); !ok || f.LastStreamID != 3 {
			t.Errorf("got %v", f)
		}
		if got := c.response(3); got == "" {
			t.Error("an in-flight request got no response")
		}
		c.ok(c.WriteData(1, true, []byte("the end")))
		if got := c.response(1); got != "the end" {
			t.Errorf("an open request got %q", got)
		}
		testkit.Receive(t, "the end of the connection", drained)
		if _, err := c.ReadFrame(); !errors.Is(err, io.EOF) {
			t.Errorf("then comes %v", err)
		}
	})
}

func TestSilentClientsArePingedAndDisconnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := echoOptions()
		o.KeepAlive, o.KeepAliveTimeout = 50*time.Millisecond, 2*time.Second
		_, l, end := inMemory(t, o)
		defer end()
		c := greet(t, dialInMemory(t, l))
		pings := 0
		for {
			f, err := c.ReadFrame()
			if err != nil {
				break
			}
			if p, ok := f.(*http2.PingFrame); ok {
				if pings++; pings < 2 {
					c.ok(c.WritePing(true, p.Data))
				}
			}
		}
		if pings != 2 {
			t.Errorf("the client was pinged %d times", pings)
		}
	})
}

// A silent client is disconnected only if it has not sent the preface.
func TestClientWithoutAPrefaceIsDisconnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := echoOptions()
		o.Handshake = 3 * time.Second
		_, l, end := inMemory(t, o)
		defer end()
		quiet, silent := greet(t, dialInMemory(t, l)), dialInMemory(t, l)
		silent.SetDeadline(time.Now().Add(time.Minute))
		if _, err := io.Copy(io.Discard, silent); err != nil {
			t.Errorf("the connection of a silent client: %v", err)
		}
		quiet.request(1, "/", true)
		if got := quiet.response(1); got == "" {
			t.Error("a client that sent the preface got no response")
		}
	})
}

// The test uses both a normal and a small HPACK table on the client.
func TestEncodedHeadersAreDecodable(t *testing.T) {
	frequent := []hpack.HeaderField{{Name: "a", Value: "b"}, {Name: "c"}, {Name: "e", Value: "f"}}
	for _, small := range []bool{false, true} {
		e := encoder{frequent: frequent, entryNumbers: make([]uint64, len(frequent))}
		d := hpack.NewDecoder(4096, nil)
		for i, fields := range [][]hpack.HeaderField{
			{{Name: ":status", Value: "200"}, frequent[1], {Name: "x", Value: strings.Repeat("y", 300)}},
			{{Name: ":status", Value: "415"}, frequent[0], frequent[1]},
			{frequent[2], frequent[1], frequent[0], {Name: "a", Value: "other"}},
		} {
			if i == 1 && small {
				e.setTableSize(0)
				d.SetAllowedMaxDynamicTableSize(0)
			}
			b := e.appendHeaders(nil, 1, fields, false)
			got, err := d.DecodeFull(b[frameHeaderLen:])
			if err != nil || !slices.Equal(got, fields) {
				t.Errorf("got %v, %v, want %v", got, err, fields)
			}
		}
	}
	e := encoder{}
	b := e.appendHeaders(nil, 1, []hpack.HeaderField{{Name: "long", Value: strings.Repeat("x", 3*maxFrame)}}, true)
	f := http2.NewFramer(nil, strings.NewReader(string(b)))
	f.SetMaxReadFrameSize(maxFrame)
	f.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	if got, err := f.ReadFrame(); err != nil || len(got.(*http2.MetaHeadersFrame).Fields[0].Value) != 3*maxFrame {
		t.Errorf("a long header comes as %v, %v", got, err)
	}
}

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
