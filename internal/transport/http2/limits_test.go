package http2

import (
	"encoding/binary"
	"errors"
	"io"
	"maps"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// This is the HPACK bomb, CVE-2016-6581.
func TestHPACKBombIsRejected(t *testing.T) {
	_, address := serveTCP(t, echoOptions())
	c := dial(t, address)
	c.block.Reset()
	c.ok(c.encoder.WriteField(hpack.HeaderField{Name: "a", Value: strings.Repeat("x", 4000)}))
	for range 10_000 { // references of one byte each
		c.block.WriteByte(0x80 | 62)
	}
	c.ok(c.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: c.block.Bytes(), EndHeaders: true, EndStream: true}))
	if f := await[*http2.RSTStreamFrame](c); f.ErrCode != http2.ErrCodeFrameSize {
		t.Errorf("the request is reset by %v", f.ErrCode)
	}
	c.request(3, "/", true) // The HPACK tables are still in sync.
	if got := c.response(3); got != "this is a page" {
		t.Errorf("the next request got %q", got)
	}
}

// The server stops reading once enough responses are waiting for the client.
func TestServerStopsReadingFromAClientThatDoesNotRead(t *testing.T) {
	synctest.Test(t, testNotReadFrom)
}

func testNotReadFrom(t *testing.T) {
	o := echoOptions()
	o.MaxStreams = 0
	s, l, end := inMemory(t, o)
	defer end()
	c := greet(t, dialInMemory(t, l))
	c.ok(c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30}))
	c.ok(c.WriteWindowUpdate(0, 1<<30))
	c.conn.SetWriteDeadline(time.Now().Add(2 * time.Second))
	c.plain("/now")
	var err error
	n := 0
	for stream := uint32(1); err == nil && n < 1_000_000; stream += 2 {
		err = c.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: c.block.Bytes(), EndHeaders: true, EndStream: true})
		n++
	}
	if !os.IsTimeout(err) { // Time advances only when the server is also blocked.
		t.Errorf("after %d requests: %v", n, err)
	}
	s.mu.Lock()
	conns := slices.Collect(maps.Keys(s.conns))
	s.mu.Unlock()
	for _, conn := range conns {
		conn.mu.Lock()
		if waits := len(conn.out.buf); waits > 4*maxBufferedOut {
			t.Errorf("%d bytes wait for the client", waits)
		}
		conn.mu.Unlock()
	}
}

// earlyExchange responds before the request has ended, and resets the request if the path is /enough.
type earlyExchange struct{ echoExchange }

func (e *earlyExchange) Begin(h *Header, _ string, _ time.Time) {
	_ = e.Send(&Response{Header: []hpack.HeaderField{{Name: ":status", Value: "200"}}, Last: true, EndsRequest: h.Path == "/enough"})
}

// The reset is optional because some proxies, such as Envoy, drop the response when they receive
// it.
func TestEarlyResponseResetsTheStreamOnlyWithEndsRequest(t *testing.T) {
	o := echoOptions()
	o.New = func(any) Exchange { return &earlyExchange{} }
	_, address := serveTCP(t, o)
	c := dial(t, address)
	c.request(1, "/", false)
	c.request(3, "/enough", false)
	if f := await[*http2.RSTStreamFrame](c); f.StreamID != 3 || f.ErrCode != http2.ErrCodeNo {
		t.Errorf("got %v", f)
	}
}

// streamingExchange begins its response at once, and never ends it.
type streamingExchange struct{ echoExchange }

func (e *streamingExchange) Begin(h *Header, _ string, _ time.Time) {
	e.header = h
	if h.Path == "/stream" {
		_ = e.Send(&Response{Header: []hpack.HeaderField{{Name: ":status", Value: "200"}}, Head: []byte("x")})
	}
}

func TestOnlyResetsBeforeAResponseAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := echoOptions()
		o.New = func(any) Exchange { return &streamingExchange{} }
		_, l, stop := inMemory(t, o)
		defer stop()
		c := greet(t, dialInMemory(t, l))
		const streams = 2 * resetsBurst
		c.plain("/stream")
		for i := range uint32(streams) {
			c.ok(c.open(i, false))
			await[*http2.DataFrame](c)
			c.ok(c.WriteRSTStream(2*i+1, http2.ErrCodeCancel))
		}
		c.plain("/never")
		for i := uint32(streams); i <= streams+resetsBurst; i++ {
			c.ok(c.open(i, false))
			c.ok(c.WriteRSTStream(2*i+1, http2.ErrCodeCancel))
		}
		if f := await[*http2.GoAwayFrame](c); f.ErrCode != http2.ErrCodeEnhanceYourCalm || f.LastStreamID != 2*(streams+resetsBurst)+1 {
			t.Errorf("got %v after stream %d", f.ErrCode, f.LastStreamID)
		}
	})
}

// Any number of requests may end after their responses. Clients do not end their requests one at a
// time, and some reset a request once they have the response.
func TestRequestsMayEndAfterTheirResponses(t *testing.T) {
	for what, end := range map[string]func(*client, uint32) error{
		"by its last data": func(c *client, stream uint32) error { return c.WriteData(stream, true, nil) },
		"by a reset":       func(c *client, stream uint32) error { return c.WriteRSTStream(stream, http2.ErrCodeNo) },
	} {
		t.Run(what, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { endAfterResponses(t, end) }) })
	}
}

// endAfterResponses ends more requests than the burst limit for empty frames, without advancing time.
func endAfterResponses(t *testing.T, end func(*client, uint32) error) {
	o, faults := echoOptions(), 0
	o.New = func(any) Exchange { return &earlyExchange{} }
	o.OnProtocolError = func(any, error) { faults++ }
	_, l, stop := inMemory(t, o)
	defer stop()
	c := greet(t, dialInMemory(t, l))
	c.plain("/")
	const atOnce = 100 // more than closedStreams remembers
	for first := uint32(0); first < 2*emptyFramesBurst; first += atOnce {
		for i := range uint32(atOnce) {
			c.ok(c.open(first+i, false))
		}
		for responded := 0; responded < atOnce; {
			f, err := c.ReadFrame()
			c.ok(err)
			switch f := f.(type) {
			case *http2.MetaHeadersFrame:
				responded++
			case *http2.GoAwayFrame:
				t.Fatalf("after %d requests comes %v", first, f)
			}
		}
		for i := range uint32(atOnce) {
			c.ok(end(c, 2*(first+i)+1))
		}
	}
	if synctest.Wait(); faults > 0 {
		t.Errorf("the client is at fault %d times", faults)
	}
}

// Idle connections may be pinged as often as active ones.
func TestIdleConnectionsMayBePinged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := echoOptions()
		o.KeepAliveMin = 10 * time.Second
		_, l, end := inMemory(t, o)
		defer end()
		c := greet(t, dialInMemory(t, l))
		for range 2*maxStrikes + 2 {
			c.ok(c.WritePing(false, [8]byte{1}))
			await[*http2.PingFrame](c)
			time.Sleep(o.KeepAliveMin)
		}
	})
}

func TestTooFrequentPingsCloseTheConnection(t *testing.T) {
	o := echoOptions()
	o.KeepAliveMin = time.Hour
	_, address := serveTCP(t, o)
	c := dial(t, address)
	for range maxStrikes + 2 { // The first ping is not a strike.
		c.ok(c.WritePing(false, [8]byte{}))
	}
	if code, text := c.goAway(); code != http2.ErrCodeEnhanceYourCalm || text != "too_many_pings" {
		t.Errorf("the client got %v, %q", code, text)
	}
}

func TestTokenBucketAllowsABurstAndThenItsRate(t *testing.T) {
	b := tokenBucket{burst: 10, perSecond: 1. / 60, usedAt: time.Now()}
	for i := range 10 {
		if !b.spend(1) {
			t.Fatalf("number %d of a burst may not pass", i)
		}
	}
	if b.spend(1) {
		t.Error("a burst may be longer than it may")
	}
	b.usedAt = b.usedAt.Add(-2 * time.Minute)
	if !b.spend(1) {
		t.Error("after a rest nothing may pass")
	}
}

// FuzzConnection checks that the server survives any input on a connection.
func FuzzConnection(f *testing.F) {
	frame := func(kind http2.FrameType, flags http2.Flags, stream uint32, payload string) string {
		return string(appendFrameHeader(nil, len(payload), kind, flags, stream)) + payload
	}
	get := "\x83\x86\x84\x01\x01x"
	number := func(n uint32) string { return string(binary.BigEndian.AppendUint32(nil, n)) }
	f.Add([]byte(frame(http2.FrameHeaders, 5, 1, get)))
	f.Add([]byte(frame(http2.FrameHeaders, 4, 1, get) + frame(http2.FrameData, 9, 1, "\x02ab\x00\x00")))
	f.Add([]byte(frame(http2.FrameHeaders, 1, 1, get[:3]) + frame(http2.FrameContinuation, 4, 1, get[3:]) + frame(http2.FrameWindowUpdate, 0, 1, number(7))))
	f.Add([]byte(frame(http2.FrameSettings, 0, 0, "\x00\x04"+number(1)) + frame(http2.FrameHeaders, 5, 1, get) + frame(http2.FrameRSTStream, 0, 1, number(8))))
	f.Add([]byte(frame(http2.FrameHeaders, 0x2c, 1, "\x01"+number(0)+"\x07"+get+"x") + frame(http2.FramePing, 0, 0, "12345678") + frame(http2.FramePriority, 0, 1, number(3)+"\x01")))
	f.Add([]byte(frame(http2.FrameGoAway, 0, 0, "12345678") + frame(99, 0, 7, "x") + frame(http2.FramePushPromise, 0, 1, number(2))))
	_, address := serveTCP(f, echoOptions())
	f.Fuzz(func(t *testing.T, data []byte) {
		c := dial(t, address)
		c.conn.Write(data)
		c.conn.Write([]byte(frame(http2.FramePing, 0, 0, "the last")))
		c.conn.(*net.TCPConn).CloseWrite()
		if _, err := io.Copy(io.Discard, c.conn); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatal("the connection does not end")
		}
	})
}
