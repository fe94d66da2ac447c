package http2

import (
	"math/rand/v2"
	"net"
	"strings"
	"testing"

	"golang.org/x/net/http2"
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
