package http2

import (
	"errors"
	"io"
	"math"
	"net"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2/hpack"

	"kvd/internal/testkit"
)

// The other tests of Client are in package rpc, which can interpret its responses.

// endReceiver is a Receiver that forwards the result of its stream.
type endReceiver chan error

func (endReceiver) Header([]hpack.HeaderField, bool) error { return nil }
func (endReceiver) Data([]byte) error                      { return nil }
func (e endReceiver) End(err error)                        { e <- err }

// runClient returns a client, the server's end of its pipe, and a channel that receives the result
// of Run.
func runClient() (_ *Client, server net.Conn, ended endReceiver) {
	ours, server := net.Pipe()
	c := NewClient(ours, ClientOptions{StreamWindow: 1 << 20, ConnWindow: 1 << 20, OnCapacity: func() {}, BeforeRead: func() {}})
	ended = make(endReceiver, 1)
	go func() { ended <- c.Run() }()
	synctest.Wait()
	return c, server, ended
}

func openAt(c *Client, to Receiver) (*ClientStream, error) {
	s := new(ClientStream)
	return s, c.Open(s, to, []hpack.HeaderField{{Name: ":path", Value: "/"}}, nil, nil, true)
}

func TestClientDrainsAfterItsLastStreamID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, server, ended := runClient()
		go io.Copy(io.Discard, server)
		c.nextID = math.MaxInt32
		last := testkit.Value(openAt(c, make(endReceiver, 1)))(t)
		<-c.Draining()
		if _, err := openAt(c, nil); !errors.Is(err, ErrDraining) {
			t.Errorf("one more: %v", err)
		}
		if synctest.Wait(); len(ended) > 0 {
			t.Error("it has not waited for the last stream")
		}
		last.Cancel(io.EOF)
		<-ended
	})
}

func TestClientLimitsUnwrittenRequestsAndReportsThemUnprocessed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, server, ended := runClient()
		unwritten := make(endReceiver, 1)
		testkit.Value(openAt(c, unwritten))(t)
		for s, err := openAt(c, make(endReceiver, 1)); !errors.Is(err, ErrFull); s, err = openAt(c, make(endReceiver, 1)) {
			if s.Cancel(io.EOF); err != nil || len(c.out.buf) > 2*maxBufferedOut {
				t.Fatalf("%d bytes wait for a server that does not read: %v", len(c.out.buf), err)
			}
		}
		server.Close()
		if abort, ok := errors.AsType[*Abort](<-unwritten); !ok || !abort.Unprocessed {
			t.Errorf("it ends with %+v", abort)
		}
		<-ended
	})
}
