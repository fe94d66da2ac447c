package http2

import (
	"errors"
	"io"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"

	"kvd/internal/limit/admission"
)

// blob responds with the number of bytes that its path specifies, or with none if the response is
// dropped.
type blob struct{ echoExchange }

func (b *blob) Data([]byte, bool) (run bool) { return true }

func (b *blob) Run() (finished bool) {
	size, _ := strconv.Atoi(b.header.Path[1:])
	header := []hpack.HeaderField{{Name: ":status", Value: "200"}}
	err := b.Send(&Response{
		Header: header, Data: mem.BufferSlice{mem.SliceBuffer(make([]byte, size))}, Last: true, Droppable: true,
		Trailer: []hpack.HeaderField{{Name: "end", Value: "of page"}},
	})
	if errors.Is(err, ErrNoMemory) {
		b.Send(&Response{Header: header, Last: true})
	}
	return false
}

// blobOptions returns options that serve blobs within a response budget of limit bytes.
func blobOptions(limit int64, stalled func(client string, bytes int)) (Options, *admission.ResponseBudget) {
	o := echoOptions()
	o.New, o.KeepAliveMin = func(any) Exchange { return &blob{} }, time.Nanosecond
	responses := admission.NewResponseBudget(admission.ResponseLimits{Bytes: func() int64 { return limit }, Stalled: stalled})
	o.Backlog = budgetedBacklog(responses)
	return o, responses
}

// allow lets the server send n more bytes on a stream.
func (c *client) allow(stream, n uint32) {
	c.Helper()
	c.ok(c.WriteWindowUpdate(0, n))
	c.ok(c.WriteWindowUpdate(stream, n))
}

func TestOverBudgetClosesTheLongestStalledClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var stalled []int // in MB
		o, responses := blobOptions(10_000_000, func(_ string, bytes int) {
			mu.Lock()
			defer mu.Unlock()
			stalled = append(stalled, (bytes+500_000)/1_000_000)
		})
		_, l, end := inMemory(t, o)
		defer end()
		ask := func(path string) *client {
			c := greet(t, dialInMemory(t, l))
			c.request(1, path, true)
			synctest.Wait()
			return c
		}
		slow := ask("/3000000")
		body := make(chan string)
		go func() { body <- slow.response(1) }()
		pass := func(seconds int, want []int, each func()) {
			t.Helper()
			for range seconds {
				slow.allow(1, 100)
				each()
				time.Sleep(time.Second)
			}
			mu.Lock()
			defer mu.Unlock()
			if !slices.Equal(stalled, want) {
				t.Errorf("closed are those with %v MB, want %v", stalled, want)
			}
		}
		pinging := ask("/2000000")
		go io.Copy(io.Discard, pinging.conn)
		pass(10, nil, func() {})
		blocked := ask("/5000000")
		blocked.allow(1, 5_000_000) // Its socket buffers 1 MiB.
		pass(60, nil, func() { pinging.ok(pinging.WritePing(false, [8]byte{})) })

		ask("/2000000")
		pass(1, []int{2, 4}, func() {})
		pass(60, []int{2, 4}, func() {})
		ask("/20000000")
		pass(1, []int{2, 4, 2}, func() {}) // The new client may be about to read.
		pass(5, []int{2, 4, 2, 20}, func() {})

		slow.allow(1, 3_000_000)
		if n := len(<-body); n != 3_000_000 {
			t.Errorf("the client that reads slowly gets %d bytes", n)
		}
		synctest.Wait()
		if n := responses.Used(); n != 0 {
			t.Errorf("%d bytes still count", n)
		}
	})
}

func TestOverBudgetDropsResponsesOnlyAboveTheFairShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit, size = 1_000_000, 30_000
		o, responses := blobOptions(limit, nil)
		_, l, end := inMemory(t, o)
		defer end()
		greedy, modest := greet(t, dialInMemory(t, l)), greet(t, dialInMemory(t, l))
		for stream := uint32(1); stream < 180; stream += 2 {
			greedy.request(stream, "/30000", true)
			synctest.Wait()
		}
		if got := greedy.response(179); got != "" {
			t.Errorf("the last response has %d bytes", len(got))
		}
		synctest.Wait()
		if n := responses.Used(); n <= limit || n > limit+2*size+batchBytes {
			t.Errorf("%d bytes wait", n)
		}
		for stream := uint32(1); stream <= 9; stream += 2 {
			modest.request(stream, "/30000", true)
		}
		synctest.Wait()
		modest.ok(modest.WriteWindowUpdate(0, limit))
		if got := modest.response(9); len(got) != size {
			t.Errorf("another client gets %d bytes", len(got))
		}
		greedy.request(181, "/100", true)
		synctest.Wait()
		greedy.ok(greedy.WriteWindowUpdate(0, 2*limit))
		if got := greedy.response(181); len(got) != 100 {
			t.Errorf("a small response has %d bytes", len(got))
		}
	})
}

// parts responds with several messages.
type parts struct{ blob }

func (p *parts) Run() (finished bool) {
	p.Send(&Response{Header: []hpack.HeaderField{{Name: ":status", Value: "200"}}})
	for _, size := range []int{10, 20, 2*maxFrame + 30, 40} {
		p.Send(&Response{Head: []byte{0}, Data: mem.BufferSlice{mem.SliceBuffer(make([]byte, size-1))}})
	}
	p.Send(&Response{Last: true})
	return false
}

func TestQueuedMessagesDoNotShareAFrame(t *testing.T) {
	o := echoOptions()
	o.New = func(any) Exchange { return &parts{} }
	_, address := serveTCP(t, o)
	c := dial(t, address)
	c.ok(c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0}))
	c.request(1, "/", true)
	await[*http2.MetaHeadersFrame](c)
	c.allow(1, 1<<20)
	var sizes []int
	for f := await[*http2.DataFrame](c); !f.StreamEnded(); f = await[*http2.DataFrame](c) {
		sizes = append(sizes, len(f.Data()))
	}
	if want := []int{10, 20, maxFrame, maxFrame, 30, 40}; !slices.Equal(sizes, want) {
		t.Errorf("got frames of %v bytes, want %v", sizes, want)
	}
}
