package rpc

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	_ "google.golang.org/grpc/encoding/gzip" // as the daemon has it by its clients
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// oddMax is the maximum message size for the unusual requests in these tests.
const oddMax = 64 << 10

// oddHandlers returns the handlers for the unusual requests. The client's metadata selects the
// response.
func oddHandlers() Handlers {
	h := echo()
	h[HealthCheck] = Handler{Unary: func(ctx context.Context, request *Message) (*Message, error) {
		if wait := Metadata(ctx, "wait"); len(wait) > 0 {
			<-ctx.Done()
			request.Free()
			return nil, ctx.Err()
		}
		if fail := Metadata(ctx, "fail-bin"); len(fail) > 0 {
			request.Free()
			return nil, status.Error(5, fail[0])
		}
		return request, nil
	}}
	return h
}

// grpcGo returns a grpc-go server for the handlers.
func grpcGo(handlers Handlers) *grpc.Server {
	s := grpc.NewServer(grpc.ForceServerCodecV2(Codec{}), grpc.MaxRecvMsgSize(oddMax),
		grpc.InitialWindowSize(streamWindow), grpc.InitialConnWindowSize(connWindow))
	services := map[string]*grpc.ServiceDesc{}
	for name, h := range handlers {
		service, short := Split(name)
		if services[service] == nil {
			services[service] = &grpc.ServiceDesc{ServiceName: service}
		}
		d := services[service]
		if h.Unary != nil {
			d.Methods = append(d.Methods, grpc.MethodDesc{MethodName: short, Handler: func(_ any, ctx context.Context, read func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
				request := &Message{}
				if err := read(request); err != nil {
					return nil, err
				}
				return h.Unary(ctx, request)
			}})
			continue
		}
		d.Streams = append(d.Streams, grpc.StreamDesc{
			StreamName: short, ServerStreams: true, ClientStreams: MethodOf(name).Kind == BidiStream,
			Handler: func(_ any, in grpc.ServerStream) error { return h.Stream(Stream{in}) },
		})
	}
	for _, d := range services {
		s.RegisterService(d, nil)
	}
	return s
}

// oddCall is an unusual request that a client sends on stream 1.
type oddCall struct {
	what   string
	fields []string // These replace or add to the usual header fields. An empty value omits the field.
	body   []byte
	open   bool // the client does not end the stream
	// late is true if the request ends at its deadline. In grpc-go, a timer and the handler then
	// race to end it. The test expects the response that grpc-go sends if the handler wins.
	late bool
	// etcd is the response of the grpc-go in etcd 3.7, if later versions of that library send another.
	etcd []string
}

const deadlinePassed = ":status: 200; content-type: application/grpc; grpc-message: context deadline exceeded; grpc-status: 4"

func grpcMessage(flag byte, data string) []byte {
	b := binary.BigEndian.AppendUint32([]byte{flag}, uint32(len(data)))
	return append(b, data...)
}

func gzipped(data string) string {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	w.Write([]byte(data))
	w.Close()
	return b.String()
}

func oddCalls() []oddCall {
	one := grpcMessage(0, "one")
	const header = ":status: 200; content-type: application/grpc"
	served := []string{header, "data of 8 bytes 00000000036f6e65", "grpc-message: ; grpc-status: 0"}
	return []oddCall{
		{what: "an ordinary call", body: one},
		{what: "an empty message", body: grpcMessage(0, "")},
		{what: "a subtype", fields: []string{"content-type", "application/grpc+proto"}, body: one},
		{what: "another subtype", fields: []string{"content-type", "application/grpc;x"}, body: one},
		{what: "an unknown method", fields: []string{":path", "/grpc.health.v1.Health/Nothing"}, body: one},
		{what: "an unknown service", fields: []string{":path", "/a.B/C"}, body: one},
		{what: "a path without a method", fields: []string{":path", "/abc"}, body: one},
		{what: "a path without a slash", fields: []string{":path", "abc"}, body: one},
		{what: "another content type", fields: []string{"content-type", "application/json"}, body: one},
		{what: "a content type that begins alike", fields: []string{"content-type", "application/grpc-web"}, body: one},
		{what: "no content type", fields: []string{"content-type", ""}, body: one},
		{what: "no te", fields: []string{"te", ""}, body: one},
		{what: "GET", fields: []string{":method", "GET"}, body: one},
		{what: "no authority", fields: []string{":authority", ""}, body: one},
		{what: "a host", fields: []string{":authority", "", "host", "x"}, body: one},
		{what: "two hosts", fields: []string{"host", "x", "Host", "y"}, body: one},
		{what: "a connection header", fields: []string{"connection", "close"}, body: one},
		{what: "a header in upper case", fields: []string{"UPPER", "x"}, body: one},
		{what: "bad binary metadata", fields: []string{"a-bin", "!"}, body: one},
		{what: "an error with a text", fields: []string{"fail-bin", "w6ToZgolIP9hYg"}, body: one},
		{what: "no timeout", fields: []string{"grpc-timeout", "0n"}, body: one},
		{what: "a bad timeout", fields: []string{"grpc-timeout", "x"}, body: one},
		{what: "a timeout without a unit", fields: []string{"grpc-timeout", "100"}, body: one},
		{what: "a long timeout", fields: []string{"grpc-timeout", "99999999H"}, body: one},
		{what: "a too long timeout", fields: []string{"grpc-timeout", "999999999H"}, body: one},
		{what: "a deadline that passes", fields: []string{"grpc-timeout", "50m", "wait", "x"}, body: one, late: true},
		{what: "a deadline that passes before the message", fields: []string{"grpc-timeout", "50m"}, open: true, late: true},
		{what: "a piece of a head", body: one[:3], etcd: []string{header + "; grpc-message: EOF; grpc-status: 2"}},
		{what: "a piece of a message", body: one[:6], etcd: []string{header + "; grpc-message: unexpected EOF; grpc-status: 2"}},
		{what: "a long message", body: grpcMessage(0, strings.Repeat("x", oddMax+1))},
		{what: "a message just short enough", body: grpcMessage(0, strings.Repeat("x", oddMax))},
		{what: "a message that is announced only", body: []byte{0, 255, 255, 255, 255}, open: true},
		{what: "two messages", body: slices.Concat(one, one), etcd: served},
		{what: "two messages in a stream of one", fields: []string{":path", HealthWatch}, body: slices.Concat(one, one)},
		{
			what: "a piece of a head in a stream", fields: []string{":path", Watch}, body: one[:3],
			etcd: []string{header + "; name: echo", "end: of echo; grpc-message: ; grpc-status: 0"},
		},
		{what: "two messages in a stream", fields: []string{":path", Watch}, body: slices.Concat(one, one)},
		{what: "a piece in a stream", fields: []string{":path", Watch}, body: one[:6]},
		{what: "a long message in a stream", fields: []string{":path", Watch}, body: grpcMessage(0, strings.Repeat("x", oddMax+1))},
		{what: "a strange flag", body: grpcMessage(7, "one")},
		{what: "a compressed message", fields: []string{"grpc-encoding", "gzip"}, body: grpcMessage(1, gzipped("one"))},
		{what: "a plain message of a compressed call", fields: []string{"grpc-encoding", "gzip"}, body: one},
		{what: "a compressed stream", fields: []string{":path", Watch, "grpc-encoding", "gzip"}, body: grpcMessage(1, gzipped("one"))},
		{what: "a message that unpacks to a long one", fields: []string{"grpc-encoding", "gzip"}, body: grpcMessage(1, gzipped(strings.Repeat("x", oddMax+1)))},
		{what: "a message that does not unpack", fields: []string{"grpc-encoding", "gzip"}, body: grpcMessage(1, "one")},
		{what: "a compressed message without an encoding", body: grpcMessage(1, gzipped("one"))},
		{what: "identity", fields: []string{"grpc-encoding", "identity"}, body: one},
		{what: "an unknown encoding", fields: []string{"grpc-encoding", "zip"}, body: one},
		{what: "a stream of an unknown encoding", fields: []string{":path", Watch, "grpc-encoding", "zip"}, body: one},
		{what: "a response before the end", body: one, open: true, etcd: served},
		{what: "an unknown method before the end", fields: []string{":path", "/a.B/C"}, open: true},
	}
}

// send sends the request and returns the relevant frames of the response.
func (c oddCall) send(t *testing.T, address string) (received []string) {
	conn := testkit.Value(net.Dial("tcp", address))(t)
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(time.Minute))
	conn.Write([]byte(http2.ClientPreface))
	f := http2.NewFramer(conn, conn)
	f.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	f.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20})
	f.WriteWindowUpdate(0, 1<<20)
	fields := []string{":method", "POST", ":scheme", "http", ":path", HealthCheck, ":authority", "x", "content-type", "application/grpc", "te", "trailers"}
	for i := 0; i < len(c.fields); i += 2 {
		if at := slices.Index(fields, c.fields[i]); at >= 0 {
			fields[at+1] = c.fields[i+1]
		} else {
			fields = append(fields, c.fields[i], c.fields[i+1])
		}
	}
	var block bytes.Buffer
	e := hpack.NewEncoder(&block)
	for i := 0; i < len(fields); i += 2 {
		if fields[i+1] != "" {
			name := fields[i]
			if name == "Host" {
				name = "host"
			}
			e.WriteField(hpack.HeaderField{Name: name, Value: fields[i+1]})
		}
	}
	f.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block.Bytes(), EndHeaders: true, EndStream: !c.open && len(c.body) == 0})
	for b := c.body; len(b) > 0; {
		n := min(len(b), 16<<10)
		f.WriteData(1, !c.open && n == len(b), b[:n])
		b = b[n:]
	}
	f.WritePing(false, [8]byte{1})
	var data []byte
	rest := false // The stream has ended, but may still be reset.
	for {
		frame, err := f.ReadFrame()
		if err != nil {
			if !errors.Is(err, io.EOF) && !rest {
				received = append(received, "the connection is lost")
			}
			return received
		}
		if frame.Header().StreamID == 1 {
			switch frame := frame.(type) {
			case *http2.MetaHeadersFrame:
				if len(data) > 0 {
					received = append(received, fmt.Sprintf("data of %d bytes %x", len(data), data[:min(len(data), 60)]))
				}
				var lines []string
				for _, f := range frame.Fields {
					lines = append(lines, f.Name+": "+f.Value)
				}
				slices.Sort(lines)
				received = append(received, strings.Join(lines, "; "))
				rest = frame.StreamEnded()
			case *http2.DataFrame:
				data = append(data, frame.Data()...)
			case *http2.RSTStreamFrame:
				// This reset depends on whether the server had seen the end of the request.
				if frame.ErrCode == http2.ErrCodeNo {
					return received
				}
				return append(received, "reset: "+frame.ErrCode.String())
			}
			if rest {
				f.WritePing(false, [8]byte{2}) // Check whether any further frames follow.
			}
		}
		if p, ok := frame.(*http2.PingFrame); ok && p.IsAck() && p.Data[0] == 2 {
			return received
		}
		if g, ok := frame.(*http2.GoAwayFrame); ok {
			return append(received, "go away: "+g.ErrCode.String())
		}
	}
}

// TestResponsesToUnusualCallsMatchGRPCGo compares the responses frame by frame, as far as clients can
// observe them. It omits requests that end with their header, for which grpc-go waits forever, and
// requests with trailers, for which grpc-go closes the connection.
func TestResponsesToUnusualCallsMatchGRPCGo(t *testing.T) {
	theirs, l := grpcGo(oddHandlers()), newListener(t)
	go theirs.Serve(l)
	defer theirs.Stop()
	them := l.Addr().String()
	for way, served := range servedIn {
		handlers := oddHandlers()
		handlers[HealthCheck] = served(handlers[HealthCheck])
		us := run(t, NewServer(Options{Handlers: handlers, MaxMessage: oddMax}), newListener(t))
		for _, c := range oddCalls() {
			got := c.send(t, us)
			if c.late && slices.Equal(got, []string{"reset: CANCEL"}) {
				continue // The machine is so busy that the handler took longer than deadlineGrace.
			}
			want := c.etcd
			if c.late {
				want = []string{deadlinePassed}
			} else if want == nil {
				want = c.send(t, them)
			}
			if !slices.Equal(got, want) {
				t.Errorf("%s (%s):\n got %s\nwant %s", c.what, way, strings.Join(got, "\n     "), strings.Join(want, "\n     "))
			}
		}
	}
}
