package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/genproto/googleapis/api/httpbody"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"kvd/internal/transport/rpc"
)

// invoke makes a unary call and stores the encoded response in out.
func (h *jsonHandler) invoke(
	ctx context.Context, w http.ResponseWriter, to route, in proto.Message, out *rpc.Message, opts ...grpc.CallOption,
) error {
	if _, socket := w.(*frameWriter); !socket {
		return h.services.Invoke(ctx, to.method, in, out, opts...)
	}
	// A WebSocket message is buffered as a whole. The services reserve memory for that only if the caller decodes the
	// response (see rpc.Sent). An Empty keeps all fields encoded, as unknown fields.
	var whole emptypb.Empty
	err := h.services.Invoke(ctx, to.method, in, &whole, opts...)
	out.Data = mem.BufferSlice{mem.SliceBuffer(whole.ProtoReflect().GetUnknown())}
	return err
}

// forward writes the response to a unary RPC as JSON. It converts a large one piece by piece, so that the whole text is
// never in memory, except for a WebSocket.
func (h *jsonHandler) forward(ctx context.Context, w http.ResponseWriter, r *http.Request, to route, out *rpc.Message) {
	buffer := out.Data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer buffer.Free()
	data := buffer.ReadOnlyData()
	body := &lazyBody{to: w, begin: func() {
		runtime.ForwardResponseMessage(ctx, h.mux, headersOnly{h.marshal}, w, r, &emptypb.Empty{})
	}}
	var t transcoder
	size := textBytes(len(data))
	if _, socket := w.(*frameWriter); !socket {
		body.to = &stallWriter{ResponseWriter: w, handler: h, address: r.RemoteAddr, held: len(data)}
		t.to = body
		size = min(size, textBytes(pieceBytes))
	}
	t.text = make([]byte, 0, size)
	// After a later failure, the text is incomplete, so no client can take it for a response.
	if err := t.message(to.out, data); err == nil {
		body.Write(t.text) //nolint:errcheck // the client has disconnected
	} else if !body.hasBegun {
		runtime.HTTPError(ctx, h.mux, h.marshal, w, r, malformedResponse(err))
	}
}

// lazyBody calls begin before the first write.
type lazyBody struct {
	to       io.Writer
	begin    func()
	hasBegun bool
}

func (b *lazyBody) Write(text []byte) (int, error) {
	if !b.hasBegun {
		b.hasBegun = true
		b.begin()
	}
	return b.to.Write(text)
}

// headersOnly makes the gateway write the headers of a response, and leave the body to the caller.
type headersOnly struct{ *marshaler }

// Marshal implements runtime.Marshaler.
func (headersOnly) Marshal(any) ([]byte, error) { return nil, nil }

// streamResult returns a response of a stream as JSON, in the form that the gateway writes unchanged.
func streamResult(s *schema, data []byte) (proto.Message, error) {
	t := transcoder{text: append(make([]byte, 0, textBytes(len(data))), `{"result":`...), escapeHTML: true}
	if err := t.message(s, data); err != nil {
		return nil, malformedResponse(err)
	}
	return &httpbody.HttpBody{Data: append(t.text, '}')}, nil
}

// textBytes estimates the size of a response as JSON.
func textBytes(encoded int) int { return encoded + encoded/2 + 256 }

func malformedResponse(err error) error {
	return status.Errorf(codes.Internal, "grpc: failed to unmarshal the received message: %v", err)
}

// marshaler encodes the gateway's errors. An error has the fields of etcd 3.6 and later,
// followed by those of etcd 3.5 and earlier, because clients use these fields to decide whether to
// retry or to log in again. Patroni 4.0, for example, demotes its primary if a failed lease renewal
// has no grpc_code.
type marshaler struct{ runtime.JSONPb }

// Marshal implements runtime.Marshaler. The gateway passes a unary error as a status, and the error
// of a stream as a map with the key "error".
func (m *marshaler) Marshal(v any) ([]byte, error) {
	switch v := v.(type) {
	case *spb.Status:
		return m.marshalWith(v, map[string]any{"error": v.GetMessage()})
	case map[string]proto.Message:
		if failure, ok := v["error"].(*spb.Status); ok {
			return m.marshalStreamError(failure)
		}
	}
	return m.JSONPb.Marshal(v)
}

func (m *marshaler) marshalStreamError(failure *spb.Status) ([]byte, error) {
	httpCode := runtime.HTTPStatusFromCode(codes.Code(failure.GetCode()))
	object, err := m.marshalWith(failure, map[string]any{
		"grpc_code":   failure.GetCode(),
		"http_code":   httpCode,
		"http_status": http.StatusText(httpCode),
	})
	if err != nil {
		return nil, err
	}
	return json.Marshal(map[string]json.RawMessage{"error": object})
}

// marshalWith encodes the status of a failed call, which always has a code, and appends more fields.
func (m *marshaler) marshalWith(failure *spb.Status, fields map[string]any) ([]byte, error) {
	object, err := m.JSONPb.Marshal(failure)
	if err != nil {
		return nil, err
	}
	more, err := json.Marshal(fields)
	if err != nil {
		return nil, err
	}
	more[0] = ',' // in place of the opening brace
	return append(bytes.TrimSuffix(object, []byte("}")), more...), nil
}
