package api

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"strconv"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/testkit"
	"kvd/internal/transport/rpc"
)

// BenchmarkRange measures the cost of a single-key Range without the kernel. The client is a
// net.Conn that supplies callsPerRead requests per read and discards the responses.
func BenchmarkRange(b *testing.B) {
	const keys = 100_000
	s := newFakeMember(b)
	for i := 0; i < keys; {
		fill := &pb.TxnRequest{}
		for range 100 {
			put := &pb.PutRequest{Key: benchKey(i), Value: make([]byte, 256)}
			fill.Success = append(fill.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
			i++
		}
		if _, err := s.apply(state.Entry{Request: &state.Request{Txn: fill}}); err != nil {
			b.Fatal(err)
		}
	}
	server := s.services(s, Options{}, slog.New(slog.DiscardHandler))
	client := &replayedClient{calls: b.N, stream: 1, ended: make(chan struct{})}
	client.prepare(keys)
	ctx, cancel := context.WithCancel(b.Context())
	ended := make(chan error)
	b.ReportAllocs()
	b.ResetTimer()
	go func() { ended <- server.Run(ctx, &oneConn{conn: client, ended: ctx.Done()}) }()
	<-client.ended
	b.StopTimer()
	cancel()
	testkit.Must(b, <-ended)
}

func benchKey(i int) []byte { return fmt.Appendf(nil, "/registry/benchmark/%08d", i) }

// callsPerRead is the number of requests per read that was observed with 64 callers on 8
// connections.
const callsPerRead = 6

// replayedClient is a connection that replays Range requests with a deadline, as etcd's client
// sends them.
type replayedClient struct {
	net.Conn
	calls   int // still to be sent
	stream  uint32
	blocks  []byte   // header blocks of all requests
	ends    []int    // end offset of each request in blocks
	bodies  [][]byte // DATA frames
	in      bytes.Buffer
	answers int
	ended   chan struct{} // closed once all responses are written
}

func (c *replayedClient) prepare(keys int) {
	c.in.WriteString(http2.ClientPreface)
	f := http2.NewFramer(&c.in, nil)
	f.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30})
	var block bytes.Buffer
	e := hpack.NewEncoder(&block)
	for i := range c.calls {
		for _, field := range [][2]string{
			{":method", "POST"},
			{":scheme", "http"},
			{":path", rpc.Range},
			{":authority", "127.0.0.1:2379"},
			{"content-type", "application/grpc"},
			{"user-agent", "grpc-go/1.83.2"},
			{"te", "trailers"},
			{"grpc-timeout", strconv.Itoa(9999999-i%5000) + "u"},
		} {
			e.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]})
		}
		c.ends = append(c.ends, block.Len())
	}
	c.blocks = block.Bytes()
	for range 4096 {
		r := &pb.RangeRequest{Key: benchKey(rand.IntN(keys)), Serializable: true}
		message, err := proto.Marshal(r)
		if err != nil {
			panic(err)
		}
		body := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))
		c.bodies = append(c.bodies, append(body, message...))
	}
}

func (c *replayedClient) Read(p []byte) (int, error) {
	if c.in.Len() > 0 {
		return c.in.Read(p)
	}
	if c.calls == 0 {
		<-c.ended
		return 0, io.EOF
	}
	f := http2.NewFramer(&c.in, nil)
	for range min(c.calls, callsPerRead) {
		c.calls--
		call := len(c.ends) - 1 - c.calls
		begin := 0
		if call > 0 {
			begin = c.ends[call-1]
		}
		f.WriteHeaders(http2.HeadersFrameParam{StreamID: c.stream, BlockFragment: c.blocks[begin:c.ends[call]], EndHeaders: true})
		f.WriteData(c.stream, true, c.bodies[call%len(c.bodies)])
		c.stream += 2
	}
	f.WriteWindowUpdate(0, callsPerRead<<10)
	return c.in.Read(p)
}

// Write counts responses by their last frames, which are headers that end a stream.
func (c *replayedClient) Write(p []byte) (int, error) {
	for b := p; len(b) >= 9; b = b[9+int(b[1])<<8+int(b[2]):] {
		if http2.FrameType(b[3]) == http2.FrameHeaders && b[4]&1 != 0 {
			c.answers++
		}
	}
	if c.answers == len(c.ends) {
		close(c.ended)
		c.answers++
	}
	return len(p), nil
}

func (c *replayedClient) Close() error                     { return nil }
func (c *replayedClient) LocalAddr() net.Addr              { return &net.TCPAddr{} }
func (c *replayedClient) RemoteAddr() net.Addr             { return &net.TCPAddr{} }
func (c *replayedClient) SetDeadline(time.Time) error      { return nil }
func (c *replayedClient) SetReadDeadline(time.Time) error  { return nil }
func (c *replayedClient) SetWriteDeadline(time.Time) error { return nil }

// oneConn is a listener with a single connection.
type oneConn struct {
	conn  net.Conn
	ended <-chan struct{}
}

func (c *oneConn) Accept() (net.Conn, error) {
	if conn := c.conn; conn != nil {
		c.conn = nil
		return conn, nil
	}
	<-c.ended
	return nil, errors.New("closed")
}

func (c *oneConn) Close() error   { return nil }
func (c *oneConn) Addr() net.Addr { return &net.TCPAddr{} }
