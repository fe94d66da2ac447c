package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
)

// connections each read a key when they arrive, and once more while they stay. They use HTTP/2 directly, because
// that many gRPC clients would keep the generator busier than the server.
type connections struct {
	server *process
	keys   space
	all    []*bareConn
	files  int // that the server had open before
}

func newConnections(p *process, keys space) population {
	return &connections{server: p, keys: keys, all: make([]*bareConn, keys.n)}
}

func (c *connections) arrive(ctx context.Context) (err error) {
	if c.files, err = c.openFiles(); err != nil {
		return err
	}
	return inParallel(ctx, len(c.all), 64, func(ctx context.Context, i int) (err error) {
		if c.all[i], err = dialBare(ctx, c.server.addr); err != nil {
			return err
		}
		return c.all[i].get(c.keys, i)
	})
}

func (c *connections) stay(ctx context.Context, d time.Duration) error {
	began := time.Now()
	return inParallel(ctx, len(c.all), 8, func(_ context.Context, i int) error {
		time.Sleep(time.Until(began.Add(d / time.Duration(len(c.all)) * time.Duration(i))))
		return c.all[i].get(c.keys, i)
	})
}

func (c *connections) leave(ctx context.Context) (time.Duration, error) {
	c.close()
	left := time.Now()
	err := pollUntil(ctx, func() (bool, error) {
		const others = 2 * backgroundCallers // files that it may have opened for something else
		n, err := c.openFiles()
		return n <= c.files+others, err
	})
	return time.Since(left), err
}

func (c *connections) close() {
	for _, conn := range c.all {
		if conn != nil {
			conn.Close()
		}
	}
	c.all = nil
}

func (c *connections) openFiles() (int, error) {
	files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", c.server.Pid()))
	return len(files), err
}

// bareConn is a connection without goroutines, for a few small calls, one after the other.
type bareConn struct {
	net.Conn
	out    bytes.Buffer
	frames *http2.Framer
	calls  uint32
}

func dialBare(ctx context.Context, addr string) (*bareConn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	c := &bareConn{Conn: conn}
	c.frames = http2.NewFramer(&c.out, conn)
	c.out.WriteString(http2.ClientPreface)
	return c, c.frames.WriteSettings()
}

// get reads a key, and checks the answer.
func (c *bareConn) get(s space, number int) error {
	const prefixBytes = 5 // of a message of gRPC
	var head bytes.Buffer
	fields := hpack.NewEncoder(&head)
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", methodRange}, {":authority", "bench"}, {"content-type", "application/grpc"}, {"te", "trailers"},
	} {
		_ = fields.WriteField(hpack.HeaderField{Name: f[0], Value: f[1], Sensitive: true}) // to memory
	}
	body, stream := appendRange(nil, s.key(number), nil, 0, false), 2*c.calls+1
	c.calls++
	err := errors.Join(
		c.SetDeadline(time.Now().Add(time.Minute)),
		c.frames.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: head.Bytes(), EndHeaders: true}),
		c.frames.WriteData(stream, true, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(body))), body...)))
	if err != nil {
		return err
	}
	answer, err := c.exchange()
	if err != nil || len(answer) < prefixBytes {
		return errors.Join(fmt.Errorf("no answer on connection %d", number), err)
	}
	return checkGet(answer[prefixBytes:], s, number)
}

// exchange sends the buffered frames, and returns the data up to the end of a stream.
func (c *bareConn) exchange() (data []byte, err error) {
	for {
		if _, err := c.out.WriteTo(c.Conn); err != nil {
			return nil, err
		}
		frame, err := c.frames.ReadFrame()
		switch f := frame.(type) {
		case *http2.SettingsFrame:
			if !f.IsAck() {
				err = c.frames.WriteSettingsAck()
			}
		case *http2.DataFrame:
			data = append(data, f.Data()...)
		case *http2.HeadersFrame:
			if f.StreamEnded() {
				return data, nil
			}
		case *http2.GoAwayFrame, *http2.RSTStreamFrame:
			err = fmt.Errorf("the server sends %v", f.Header().Type)
		}
		if err != nil {
			return nil, err
		}
	}
}
