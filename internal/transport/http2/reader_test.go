package http2

import (
	"bytes"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"kvd/internal/testkit"
)

// batch sends several frames in one write, so that the server gets them in one read.
func (c *client) batch(write func()) {
	c.Helper()
	var frames bytes.Buffer
	c.Framer = http2.NewFramer(&frames, c.conn)
	c.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	write()
	_, err := c.conn.Write(frames.Bytes())
	c.ok(err)
}

// endedStreams reads frames until n streams have ended, and returns their IDs in that order.
func (c *client) endedStreams(n int) (streams []uint32) {
	c.Helper()
	for len(streams) < n {
		f, err := c.ReadFrame()
		c.ok(err)
		if f.Header().StreamID != 0 && f.Header().Flags.Has(http2.FlagDataEndStream) {
			streams = append(streams, f.Header().StreamID)
		}
	}
	return streams
}

// The test also checks that the responses are sent in request order.
func TestRequestsFromOneReadReachBeforeRunAsABatch(t *testing.T) {
	batches := make(chan int, 10)
	o := echoOptions()
	o.BeforeRun = func(_ any, next []Exchange) {
		if slices.Contains(next, nil) {
			t.Error("an exchange is missing")
		}
		batches <- len(next)
	}
	_, address := serveTCP(t, o)
	c := dial(t, address)
	var want []uint32
	c.batch(func() {
		for i := range uint32(20) {
			c.request(2*i+1, "/now", true)
			want = append(want, 2*i+1)
		}
	})
	if got := c.endedStreams(20); !slices.Equal(got, want) {
		t.Errorf("the streams with a response are %v", got)
	}
	for _, want := range []int{8, 8, 4} {
		if got := <-batches; got != want {
			t.Errorf("the batch has %d requests, want %d", got, want)
		}
	}
}

// Another goroutine takes over the remaining requests of the batch.
func TestSlowRequestDoesNotBlockItsBatch(t *testing.T) {
	release := make(chan struct{})
	o := echoOptions()
	o.New = func(any) Exchange { return &slowExchange{release: release} }
	_, address := serveTCP(t, o)
	c := dial(t, address)
	c.batch(func() {
		c.request(1, "/now", true)
		c.request(3, "/now", true, "slow", "yes")
		c.request(5, "/now", true)
		c.request(7, "/now", true, "slow", "yes")
		c.request(9, "/now", true)
	})
	if got := c.endedStreams(3); !slices.Equal(got, []uint32{1, 5, 9}) {
		t.Errorf("the streams with a response are %v", got)
	}
	close(release)
	got := c.endedStreams(2)
	if slices.Sort(got); !slices.Equal(got, []uint32{3, 7}) {
		t.Errorf("then %v", got)
	}
}

// A complete request gets its response even if the client then resets it or violates the protocol.
func TestCompleteRequestGetsItsResponseDespiteALaterError(t *testing.T) {
	for name, follows := range map[string]func(*client){
		"a reset":                   func(c *client) { c.ok(c.WriteRSTStream(3, http2.ErrCodeCancel)) },
		"data behind its end":       func(c *client) { c.ok(c.WriteData(3, true, []byte("more"))) },
		"trailers behind its end":   func(c *client) { c.request(3, "/now", true) },
		"a frame for no stream":     func(c *client) { c.ok(c.WriteData(0, true, nil)) },
		"a frame that is too large": func(c *client) { c.ok(c.WriteRawFrame(http2.FrameData, 0, 3, make([]byte, maxFrame+1))) },
		"a header that is malformed": func(c *client) {
			c.ok(c.WriteHeaders(http2.HeadersFrameParam{StreamID: 5, BlockFragment: []byte{0x80}, EndHeaders: true}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			_, address := serveTCP(t, echoOptions())
			c := dial(t, address)
			c.batch(func() {
				c.request(1, "/now", true)
				c.request(3, "/now", true)
				c.AllowIllegalWrites = true
				follows(c)
			})
			if got := c.endedStreams(2); !slices.Equal(got, []uint32{1, 3}) {
				t.Errorf("the streams with a response are %v", got)
			}
		})
	}
}

// serveQueued serves connections as if they had waited in the kernel, and counts the requests that begin.
func serveQueued(t *testing.T) (c *client, begun *atomic.Int32) {
	o, begun := echoOptions(), new(atomic.Int32)
	o.Queued = func(net.Conn) bool { return true }
	o.New = func(any) Exchange {
		begun.Add(1)
		return &echoExchange{}
	}
	_, l, stop := inMemory(t, o)
	t.Cleanup(stop)
	return greet(t, dialInMemory(t, l)), begun
}

func TestAQueuedConnectionServesOnlyTheRequestsThatWereNotReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, begun := serveQueued(t)
		const last = 2*2*emptyFramesBurst + 1
		for stream := uint32(1); stream <= last; stream += 2 {
			c.request(stream, "/now", false, "shared", "through the HPACK table")
			c.ok(c.WriteData(stream, true, []byte("x")))
		}
		for stream := uint32(1); stream < last; stream += 2 {
			c.ok(c.WriteRSTStream(stream, http2.ErrCodeCancel))
		}
		c.ok(c.WriteSettingsAck())
		if got := c.response(last); got != "x" || begun.Load() != 1 {
			t.Errorf("got %q after %d requests", got, begun.Load())
		}
		c.request(last+2, "/now", true)
		c.response(last + 2)
	})
}

func TestAQueuedConnectionServesNothingWithoutAnAcknowledgment(t *testing.T) {
	for what, proceed := range map[string]func(*client){
		"the client leaves": func(c *client) { c.conn.Close() },
		"it is silent":      func(c *client) { testkit.Value(io.ReadAll(c.conn))(c.TB) },
		"it sends too much": func(c *client) {
			for range maxEarlyBytes / maxFrame {
				c.ok(c.WriteData(1, false, make([]byte, maxFrame)))
			}
			if code, _ := c.goAway(); code != http2.ErrCodeEnhanceYourCalm {
				c.Errorf("got %v", code)
			}
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			c, begun := serveQueued(t)
			c.request(1, "/now", true)
			proceed(c)
			if synctest.Wait(); begun.Load() > 0 {
				t.Errorf("%s: the request was handled", what)
			}
		})
	}
}
