package http2

import (
	"errors"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/mem"
)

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
