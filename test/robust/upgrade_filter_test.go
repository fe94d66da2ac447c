package robust

import (
	"bytes"
	"context"
	"net"
	"sync"
	"testing"

	"kvd/internal/testkit"
)

// A peerFilter relays the members' peer connections, and closes each one that carries a chosen
// message. A test can thus stop a replacement between two steps, however quickly they follow each other.
// All methods are safe for concurrent use.
type peerFilter struct {
	t *testing.T

	mu      sync.Mutex
	pattern []byte // nil if all messages pass
	exempt  int    // the number of messages with the pattern that may still pass
	dropped bool
}

// relay forwards connections to an address until the test ends, and returns the URL that it listens on.
func (f *peerFilter) relay(address string) (url string) {
	ctx := f.t.Context()
	listener := testkit.Value(new(net.ListenConfig).Listen(ctx, "tcp", testkit.FreeAddress(f.t)))(f.t)
	var running sync.WaitGroup
	f.t.Cleanup(func() {
		listener.Close()
		running.Wait()
	})
	running.Go(func() {
		for in, err := listener.Accept(); err == nil; in, err = listener.Accept() {
			out, err := new(net.Dialer).DialContext(ctx, "tcp", address)
			if err != nil {
				in.Close()
				continue
			}
			running.Go(func() { f.forward(ctx, in, out) })
			running.Go(func() { f.forward(ctx, out, in) })
		}
	})
	return "http://" + listener.Addr().String()
}

func (f *peerFilter) forward(ctx context.Context, from, to net.Conn) {
	defer to.Close()
	defer context.AfterFunc(ctx, func() { from.Close() })()
	// A pattern may span two reads, so the buffer begins with the end of the previous one.
	const overlap = 32
	buffer := make([]byte, overlap+64<<10)
	for {
		n, err := from.Read(buffer[overlap:])
		if err != nil || !f.passes(buffer[:overlap+n], overlap) {
			return
		}
		if _, err := to.Write(buffer[overlap : overlap+n]); err != nil {
			return
		}
		copy(buffer, buffer[n:overlap+n])
	}
}

// passes reports whether data may be forwarded. Its first seen bytes have been forwarded already.
func (f *peerFilter) passes(data []byte, seen int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.pattern == nil || !bytes.Contains(data[seen-len(f.pattern)+1:], f.pattern) {
		return true
	}
	if f.exempt > 0 {
		f.exempt--
		return true
	}
	f.dropped = true
	return false
}

// drop drops the messages that contain the pattern, except for the first exempt ones.
func (f *peerFilter) drop(pattern []byte, exempt int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.pattern, f.exempt, f.dropped = pattern, exempt, false
}

func (f *peerFilter) passAll() { f.drop(nil, 0) }

// awaitDrop waits until a message has been dropped since the last call of drop.
func (f *peerFilter) awaitDrop() {
	f.t.Helper()
	testkit.Eventually(f.t, "a message is dropped", func() bool {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.dropped
	})
}
