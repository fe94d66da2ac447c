package listen

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/internal/testkit"
)

// bufferedPort is a port whose sockets are accounted in a Buffers.
type bufferedPort struct {
	t       *testing.T
	port    *limitListener
	evicted atomic.Int64
}

func newBufferedPort(t *testing.T, limit int64) *bufferedPort {
	p := &bufferedPort{t: t, port: newLimitListener(testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t), nil, nil)}
	t.Cleanup(func() { p.port.Close() })
	p.port.buffers = NewBuffers(BufferOptions{Limit: limit, Evicted: func() { p.evicted.Add(1) }, Log: slog.New(slog.DiscardHandler)})
	return p
}

// connect connects from 127.0.0.host.
func (p *bufferedPort) connect(host byte) (accepted, client net.Conn) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, host)}}
	client = testkit.Value(dialer.Dial("tcp", p.port.Addr().String()))(p.t)
	accepted = testkit.Value(p.port.Accept())(p.t)
	p.t.Cleanup(func() { client.Close(); accepted.Close() })
	return accepted, client
}

func (p *bufferedPort) idle() bool {
	p.port.buffers.mu.Lock() // After a measurement, the timer is reset under this lock.
	defer p.port.buffers.mu.Unlock()
	return !p.port.buffers.measuring.Load()
}

// fill writes as much as a socket accepts without blocking, and returns the number of bytes.
func fill(accepted net.Conn) (n int) {
	for try, took := TryWriter(accepted), 1; took > 0; n += took {
		took = try(make([]byte, 16<<10))
	}
	return n
}

func TestClientThatDoesNotReadUsesLittleKernelMemory(t *testing.T) {
	accepted, _ := newBufferedPort(t, 1<<30).connect(1)
	fill(accepted)
	onDescriptor(connOf(accepted).Conn.(*socket).raw, func(fd int) error {
		if _, out := socketMemory(fd); out < maxUnsent/2 || out > 8*maxUnsent {
			t.Errorf("the socket holds %d bytes", out)
		}
		return nil
	})
}

func TestReadsAndWritesDoNotTakeTheBuffersLock(t *testing.T) {
	p := newBufferedPort(t, 1<<30)
	p.port.buffers.mu.Lock()
	defer p.port.buffers.mu.Unlock()
	accepted, client := p.connect(1)
	testkit.Value(client.Write([]byte("a")))(t)
	testkit.Value(accepted.Read(make([]byte, 1)))(t)
	testkit.Value(accepted.Write([]byte("b")))(t)
}

func TestBufferLimitResetsSocketsOfTheLargestClient(t *testing.T) {
	data := make([]byte, 8<<20)
	for name, fromClient := range map[string]bool{"it does not read": false, "it is not read": true} {
		t.Run(name, func(t *testing.T) {
			const greedy = 100
			var writers sync.WaitGroup
			t.Cleanup(writers.Wait)
			p := newBufferedPort(t, 2<<20)
			toModest, modest := p.connect(1)
			sent := fill(toModest) // This connection also stalls the longest.
			var failed atomic.Int64
			for range greedy {
				writer, client := p.connect(2)
				if fromClient {
					writer = client
				}
				writers.Go(func() {
					for err := error(nil); err == nil; {
						_, err = writer.Write(data)
					}
					failed.Add(1)
				})
			}
			testkit.Eventually(t, "most connections are reset", func() bool { return failed.Load() > greedy/2 && p.evicted.Load() > greedy/2 })
			testkit.Value(io.ReadFull(modest, make([]byte, sent)))(t)
			testkit.Value(toModest.Write([]byte("more")))(t)
		})
	}
}

func TestClosedSocketsCountUntilTheirClientsHaveRead(t *testing.T) {
	p := newBufferedPort(t, 1<<30)
	var clients []net.Conn
	var sent []int
	for range maxLingering + 1 {
		accepted, client := p.connect(1)
		clients, sent = append(clients, client), append(sent, fill(accepted))
		accepted.Close()
	}
	if _, err := io.ReadAll(clients[0]); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("the oldest ends with %v", err)
	}
	for i := 1; i < len(clients); i++ {
		if got, err := io.ReadAll(clients[i]); err != nil || !bytes.Equal(got, make([]byte, sent[i])) {
			t.Fatalf("%d bytes of %d came, %v", len(got), sent[i], err)
		}
	}
	testkit.Eventually(t, "all are closed", p.idle)
}

func TestIdleSocketsAreNotMeasured(t *testing.T) {
	p := newBufferedPort(t, 1<<20)
	accepted, client := p.connect(1)
	go io.Copy(accepted, accepted)
	testkit.Value(client.Write([]byte("x")))(t)
	testkit.Value(client.Read(make([]byte, 1)))(t)
	testkit.Eventually(t, "no timer runs", p.idle)
}
