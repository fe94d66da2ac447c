package http2

import (
	"bytes"
	"errors"
	"net"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/limit/admission"
	"kvd/internal/testkit"
)

// echoExchange responds to a complete request with the request's body, or with a fixed text if the body is
// empty. The path selects when: /now responds in the reading goroutine, /slow after a short delay,
// and /never not at all.
type echoExchange struct {
	Stream
	header *Header
	body   []byte
}

func (e *echoExchange) Begin(h *Header, _ string, _ time.Time) { e.header = h }

func (e *echoExchange) Data(part []byte, last bool) (run bool) {
	e.body = append(e.body, part...)
	e.Consume(len(part))
	if !last || e.header.Path == "/never" {
		return false
	}
	if e.header.Path == "/now" {
		return true
	}
	wait := time.Duration(0)
	if e.header.Path != "/" {
		wait = 50 * time.Millisecond
	}
	time.AfterFunc(wait, func() { e.Run(); e.Flush() })
	return false
}

func (e *echoExchange) Run() (finished bool) {
	if len(e.body) == 0 {
		e.body = []byte("this is a page")
	}
	_ = e.Send(&Response{
		Header: []hpack.HeaderField{{Name: ":status", Value: "200"}, {Name: "content-type", Value: "text/plain"}},
		Data:   mem.BufferSlice{mem.SliceBuffer(e.body)}, Last: true, Trailer: []hpack.HeaderField{{Name: "end", Value: "of page"}},
	})
	return true
}

func (e *echoExchange) Cancel() {}

func (e *echoExchange) Free() { *e = echoExchange{} } // Any later use fails.

// echoOptions returns options that serve echoExchanges.
func echoOptions() Options {
	return Options{
		New:             func(any) Exchange { return &echoExchange{} },
		OnProtocolError: func(any, error) {},
		Frequent:        []hpack.HeaderField{{Name: "content-type", Value: "text/plain"}, {Name: "end", Value: "of page"}},
		MaxStreams:      100, MaxHeaderBytes: 64 << 10, MaxOpenBytes: 64 << 20, ReadBuffer: 32 << 10, StreamWindow: 1 << 20, ConnWindow: 4 << 20,
		Backlog:   budgetedBacklog(admission.NewResponseBudget(admission.ResponseLimits{})),
		Handshake: time.Minute, KeepAliveMin: time.Minute, KeepAlive: time.Hour, KeepAliveTimeout: time.Minute,
	}
}

func budgetedBacklog(responses *admission.ResponseBudget) func(any, func()) Backlog {
	return func(_ any, end func()) Backlog { return responses.NewBacklog(admission.Client{Close: end}) }
}

// serveTCP serves until the test ends, and returns the address.
func serveTCP(t testing.TB, o Options) (*Server, string) {
	t.Helper()
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	responses := admission.NewResponseBudget(admission.ResponseLimits{})
	o.Backlog = budgetedBacklog(responses)
	s := New(o)
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(l) }()
	t.Cleanup(func() {
		s.Close()
		s.Drain()
		if err := <-ended; !errors.Is(err, ErrStopped) {
			t.Errorf("serving ends with %v", err)
		}
		if n := s.requestMemory.Load(); n != 0 {
			t.Errorf("requests that have ended still count with %d bytes", n)
		}
		if n := responses.Used(); n != 0 {
			t.Errorf("connections that have ended still count with %d unsent bytes", n)
		}
	})
	return s, l.Addr().String()
}

// inMemory serves connections without a network, for tests that use synctest. The caller must defer
// end.
func inMemory(t *testing.T, o Options) (s *Server, l *bufconn.Listener, end func()) {
	t.Helper()
	l, s = bufconn.Listen(1<<20), New(o)
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(l) }()
	return s, l, func() { s.Close(); s.Drain(); <-ended }
}

// dialInMemory connects to an in-memory server.
func dialInMemory(t *testing.T, l *bufconn.Listener) net.Conn {
	t.Helper()
	conn := testkit.Value(l.Dial())(t)
	t.Cleanup(func() { conn.Close() })
	return conn
}

// client is an HTTP/2 client that reads and writes raw frames.
type client struct {
	*http2.Framer
	testing.TB
	conn    net.Conn
	encoder *hpack.Encoder
	block   bytes.Buffer
}

func dial(t testing.TB, address string) *client {
	t.Helper()
	conn := testkit.Value(net.Dial("tcp", address))(t)
	return greet(t, conn)
}

// greet starts an HTTP/2 connection as a client.
func greet(t testing.TB, conn net.Conn) *client {
	t.Helper()
	t.Cleanup(func() { conn.Close() })
	conn.SetDeadline(time.Now().Add(5 * time.Minute)) // Only a failing test waits this long.
	if _, err := conn.Write([]byte(http2.ClientPreface)); err != nil {
		t.Fatal(err)
	}
	c := &client{Framer: http2.NewFramer(conn, conn), TB: t, conn: conn}
	c.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	c.encoder = hpack.NewEncoder(&c.block)
	c.ok(c.WriteSettings())
	return c
}

func (c *client) ok(err error) {
	c.Helper()
	testkit.Must(c.TB, err)
}

// request sends the header of a request for a path.
func (c *client) request(stream uint32, path string, end bool, fields ...string) {
	c.Helper()
	c.block.Reset()
	fields = append([]string{":method", "POST", ":scheme", "http", ":path", path, ":authority", "x"}, fields...)
	for i := 0; i < len(fields); i += 2 {
		c.ok(c.encoder.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]}))
	}
	c.ok(c.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: c.block.Bytes(), EndHeaders: true, EndStream: end}))
}

// plain prepares a header block for a path. The block does not change the HPACK table, so it can be
// sent repeatedly.
func (c *client) plain(path string) {
	c.Helper()
	c.block.Reset()
	for _, f := range [][2]string{{":method", "GET"}, {":scheme", "http"}, {":path", path}, {":authority", "x"}} {
		c.ok(c.encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true}))
	}
}

// response reads frames until a stream has ended, and returns its body.
func (c *client) response(stream uint32) string {
	c.Helper()
	var body []byte
	for {
		f, err := c.ReadFrame()
		c.ok(err)
		if f.Header().StreamID != stream {
			continue
		}
		switch f := f.(type) {
		case *http2.DataFrame:
			body = append(body, f.Data()...)
		case *http2.RSTStreamFrame:
			c.Fatalf("stream %d is reset: %v", stream, f.ErrCode)
		}
		if f.Header().Flags.Has(http2.FlagDataEndStream) {
			return string(body)
		}
	}
}

// await reads frames until it finds one of type F.
func await[F http2.Frame](c *client) F {
	c.Helper()
	for {
		if f, ok := testkit.Value(c.ReadFrame())(c.TB).(F); ok {
			return f
		}
	}
}

// goAway reads frames until GOAWAY arrives, and returns its code and debug data.
func (c *client) goAway() (code http2.ErrCode, text string) {
	c.Helper()
	f := await[*http2.GoAwayFrame](c)
	return f.ErrCode, string(f.DebugData())
}
