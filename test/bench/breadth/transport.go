package main

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// The interfaces through which a row can run.
const (
	viaGRPC      = "grpc"
	viaJSON      = "json"
	viaWebSocket = "websocket"
	viaProxy     = "proxy"      // gRPC through the subject's proxy
	viaGateway   = "gateway"    // gRPC through the subject's TCP gateway
	viaKvctl     = "kvctl"      // or etcdctl; ranges are printed in the simple format
	viaKvctlJSON = "kvctl-json" // with -w json
	viaHTTP      = "http"       // no RPC
	viaOffline   = "offline"    // kvd or etcdutl, without a server
)

type method = protoreflect.MethodDescriptor

// A transport carries RPCs to the turn's server. A function is nil if the transport lacks that kind of RPC.
type transport struct {
	call func(t *turn, m method, req proto.Message) answer
	open func(t *turn, m method) stream
}

// An answer is a response that has not been decoded.
type answer struct {
	bytes  []byte
	decode func([]byte, proto.Message) error
}

// A stream is a streaming RPC. It ends with the context of its turn.
type stream struct {
	write func(req proto.Message) error
	read  func() (answer, error)
}

func transportOf(via string) transport {
	switch via {
	case viaJSON:
		return transport{callJSON, openJSON}
	case viaWebSocket:
		return transport{nil, openWebSocket}
	case viaKvctl, viaKvctlJSON:
		return transport{callKvctl, nil}
	}
	return transport{callGRPC, openGRPC}
}

// methods returns every RPC of the API.
func methods() (all []method) {
	for _, m := range []proto.Message{&pb.RangeRequest{}, &v3lockpb.LockRequest{}, &v3electionpb.CampaignRequest{}} {
		services := m.ProtoReflect().Descriptor().ParentFile().Services()
		for i := range services.Len() {
			for j := range services.Get(i).Methods().Len() {
				all = append(all, services.Get(i).Methods().Get(j))
			}
		}
	}
	return all
}

// methodOf returns the RPC that takes the request.
func methodOf(req proto.Message, isStream bool) method {
	input := req.ProtoReflect().Descriptor()
	services := input.ParentFile().Services()
	for i := range services.Len() {
		methods := services.Get(i).Methods()
		for j := range methods.Len() {
			if m := methods.Get(j); m.Input() == input && m.IsStreamingServer() == isStream {
				return m
			}
		}
	}
	panic(fmt.Sprintf("no RPC takes a %T", req))
}

// An openStream is a stream whose use is recorded.
type openStream struct {
	stream
	name string
}

// open starts a streaming RPC, and sends its first request.
func (t *turn) open(req proto.Message) openStream {
	m := methodOf(req, true)
	s := openStream{transportOf(t.via).open(t, m), string(m.Name())}
	s.send(t, req)
	return s
}

func (s openStream) send(t *turn, req proto.Message) {
	t.must(s.write(req))
	t.record(s.name, work{requests: 1, requestBytes: proto.Size(req)})
}

// next returns the next response, or false at the end of the stream.
func (s openStream) next(t *turn) (answer, bool) {
	a, err := s.read()
	if errors.Is(err, io.EOF) {
		return a, false
	}
	t.must(err)
	t.record(s.name, work{responses: 1, responseBytes: len(a.bytes)})
	return a, true
}

// receive returns the next response, which must exist.
func receive[R proto.Message](t *turn, s openStream) R {
	a, ok := s.next(t)
	t.want(ok, "%s has ended early", s.name)
	return decode[R](t, a)
}

// drain reads a whole stream, and checks the responses once the timing has ended.
func drain[R proto.Message](t *turn, req proto.Message, check func([]R)) {
	s := t.open(req)
	var answers []answer
	for a, ok := s.next(t); ok; a, ok = s.next(t) {
		answers = append(answers, a)
	}
	t.later(func() {
		responses := make([]R, len(answers))
		for i, a := range answers {
			responses[i] = decode[R](t, a)
		}
		check(responses)
	})
}

// bytesCodec encodes requests, and leaves responses as they are.
type bytesCodec struct{}

func (bytesCodec) Name() string { return "proto" }

func (bytesCodec) Marshal(v any) (mem.BufferSlice, error) {
	data, err := proto.Marshal(v.(proto.Message))
	return mem.BufferSlice{mem.SliceBuffer(data)}, err
}

func (bytesCodec) Unmarshal(data mem.BufferSlice, v any) error {
	*v.(*answer) = answer{data.Materialize(), proto.Unmarshal}
	return nil
}

func (t *turn) grpcContext() context.Context {
	if t.login.token == "" {
		return t.ctx
	}
	return metadata.AppendToOutgoingContext(t.ctx, "token", t.login.token)
}

func grpcPath(m method) string { return fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name()) }

func callGRPC(t *turn, m method, req proto.Message) (a answer) {
	if err := t.server.conn.Invoke(t.grpcContext(), grpcPath(m), req, &a); err != nil {
		t.must(fmt.Errorf("%s: %w", m.Name(), err))
	}
	return a
}

func openGRPC(t *turn, m method) stream {
	kind := &grpc.StreamDesc{ServerStreams: true, ClientStreams: m.IsStreamingClient()}
	s, err := t.server.conn.NewStream(t.grpcContext(), kind, grpcPath(m))
	t.must(err)
	return stream{
		write: func(req proto.Message) error { return s.SendMsg(req) },
		read: func() (a answer, err error) {
			err = s.RecvMsg(&a)
			return a, err
		},
	}
}

func httpPath(m method) string {
	return proto.GetExtension(m.Options(), annotations.E_Http).(*annotations.HttpRule).GetPost()
}

// request sends an HTTP request that must succeed, and returns the body of the response. header has names and values.
func (t *turn) request(verb, url string, body []byte, header ...string) io.ReadCloser {
	req, err := http.NewRequestWithContext(t.ctx, verb, url, bytes.NewReader(body))
	t.must(err)
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	if t.login.token != "" {
		req.Header.Set("Authorization", t.login.token)
	}
	resp, err := t.server.web.Do(req)
	t.must(err)
	if resp.StatusCode != http.StatusOK {
		t.must(fmt.Errorf("%s: %s: %.300s", url, resp.Status, t.readAll(resp.Body)))
	}
	return resp.Body
}

func (t *turn) readAll(body io.ReadCloser) []byte {
	defer body.Close()
	data, err := io.ReadAll(body)
	t.must(err)
	return data
}

// get fetches a path of the client port.
func (t *turn) get(path string, header ...string) []byte {
	body := t.readAll(t.request(http.MethodGet, t.server.ClientURL+path, nil, header...))
	t.record(path, work{requests: 1, responses: 1, responseBytes: len(body)})
	return body
}

func (t *turn) gunzip(data []byte) []byte {
	r, err := gzip.NewReader(bytes.NewReader(data))
	t.must(err)
	return t.readAll(r)
}

func (t *turn) post(m method, req proto.Message) io.ReadCloser {
	body, err := protojson.Marshal(req)
	t.must(err)
	return t.request(http.MethodPost, t.server.ClientURL+httpPath(m), body)
}

func callJSON(t *turn, m method, req proto.Message) answer {
	return answer{t.readAll(t.post(m, req)), protojson.Unmarshal}
}

// openJSON makes an HTTP request for each request of the stream, as clients of HTTP/1 do.
func openJSON(t *turn, m method) stream {
	var body io.ReadCloser
	var lines *bufio.Reader
	return stream{
		write: func(req proto.Message) error {
			if body != nil {
				t.readAll(body) // Only then is the connection reused.
			}
			body = t.post(m, req)
			lines = bufio.NewReader(body)
			return nil
		},
		read: func() (answer, error) {
			line, err := lines.ReadBytes('\n')
			return answer{line, decodeResult}, err
		},
	}
}

func openWebSocket(t *turn, m method) stream {
	dialer := websocket.Dialer{TLSClientConfig: t.server.TLS}
	conn, resp, err := dialer.DialContext(t.ctx, "ws"+strings.TrimPrefix(t.server.ClientURL, "http")+httpPath(m), nil)
	t.must(err)
	resp.Body.Close()
	context.AfterFunc(t.ctx, func() { _ = conn.Close() })
	return stream{
		write: func(req proto.Message) error {
			body, err := protojson.Marshal(req)
			return errors.Join(err, conn.WriteMessage(websocket.TextMessage, body))
		},
		read: func() (answer, error) {
			_, message, err := conn.ReadMessage()
			return answer{message, decodeResult}, err
		},
	}
}

// decodeResult decodes one response of a stream in JSON.
func decodeResult(data []byte, into proto.Message) error {
	var line struct{ Result json.RawMessage }
	if err := json.Unmarshal(data, &line); err != nil {
		return err
	}
	return protojson.Unmarshal(line.Result, into)
}
