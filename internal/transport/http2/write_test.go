package http2

import (
	"errors"
	"math/rand/v2"
	"net"
	"strings"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"
)

// asyncExchange responds from a goroutine other than the reading one. That goroutine must not block.
type asyncExchange struct{ echoExchange }

func (e *asyncExchange) Data(part []byte, last bool) (run bool) {
	e.body = append(e.body, part...)
	e.Consume(len(part))
	if last {
		go func() { e.Run(); e.FlushNow() }()
	}
	return false
}

// The order is preserved no matter which goroutine writes the rest.
func TestPartialWritesPreserveTheOrder(t *testing.T) {
	for what, most := range map[string]func(int) int{
		"it takes nothing": func(int) int { return 0 },
		"it takes a part":  func(n int) int { return rand.IntN(n + 1) },
		"it takes all":     func(n int) int { return n },
	} {
		t.Run(what, func(t *testing.T) {
			o := echoOptions()
			o.New = func(any) Exchange { return &asyncExchange{} }
			o.TryWriter = func(conn net.Conn) func([]byte) int {
				return func(b []byte) int {
					n, _ := conn.Write(b[:most(len(b))])
					return n
				}
			}
			_, address := serveTCP(t, o)
			c := dial(t, address)
			c.ok(c.WriteWindowUpdate(0, 1<<30))
			const streams = 99
			body := func(stream uint32) string { return strings.Repeat(string(rune('a'+stream%26)), int(stream*stream)) }
			bodies := make(chan map[uint32]string, 1)
			go func() { bodies <- c.responses(streams) }()
			for id := uint32(1); id < 2*streams; id += 2 {
				c.request(id, "/", false)
				for rest, last := body(id), false; !last; {
					n := min(len(rest), maxFrame)
					last = n == len(rest)
					c.ok(c.WriteData(id, last, []byte(rest[:n])))
					rest = rest[n:]
				}
			}
			got := <-bodies
			for id := uint32(1); id < 2*streams; id += 2 {
				if got[id] != body(id) {
					t.Fatalf("stream %d has %d bytes, want %d", id, len(got[id]), len(body(id)))
				}
			}
		})
	}
}

// responses reads until the given number of streams have ended or the connection closes, and returns
// the bodies.
func (c *client) responses(streams int) map[uint32]string {
	got := map[uint32]string{}
	for ended := 0; ended < streams; {
		f, err := c.ReadFrame()
		if err != nil {
			c.Errorf("%d streams have ended: %v", ended, err)
			return got
		}
		if d, ok := f.(*http2.DataFrame); ok {
			got[d.StreamID] += string(d.Data())
		}
		if f.Header().Flags.Has(http2.FlagHeadersEndStream) && f.Header().StreamID != 0 {
			ended++
		}
	}
	return got
}

// This holds even if the client does not read.
func TestAddingToACompleteResponseDoesNotBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o, requested := echoOptions(), make(chan *echoExchange, 1)
		o.New = func(any) Exchange {
			p := &echoExchange{}
			requested <- p
			return p
		}
		_, l, end := inMemory(t, o)
		defer end()
		c := greet(t, dialInMemory(t, l))
		c.request(1, "/never", true)
		synctest.Wait()
		p := <-requested
		c.ok(p.Send(&Response{
			Header: []hpack.HeaderField{{Name: ":status", Value: "200"}},
			Data:   mem.BufferSlice{mem.SliceBuffer(make([]byte, defaultWindow+maxQueuedData))},
		}))
		waited := make(chan error, 1)
		go func() { waited <- p.Wait() }()
		synctest.Wait()
		c.ok(p.Send(&Response{Last: true, Trailer: []hpack.HeaderField{{Name: "end", Value: "of page"}}}))
		synctest.Wait()
		select {
		case err := <-waited:
			if !errors.Is(err, ErrEnded) {
				t.Errorf("adding to the response returned %v", err)
			}
		default:
			t.Error("adding to the response blocks")
		}
	})
}
