package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"slices"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/transport/rpc"
)

// fieldKVs is the number of the field kvs in a RangeResponse.
const fieldKVs = 2

// response receives the response to a unary RPC. A range response stays encoded, so that a large one
// can be converted piece by piece, and never exists as a decoded message or as text.
type response struct {
	decoded proto.Message
	encoded *rpc.Message // if not nil, it receives the response instead of decoded
}

func newResponse(w http.ResponseWriter, to route) response {
	out := response{decoded: to.out.New().Interface()}
	_, socket := w.(*frameWriter) // A WebSocket message is buffered as a whole.
	if to.method == rpc.Range && !socket {
		out.encoded = &rpc.Message{}
	}
	return out
}

// target returns the argument for Invoke.
func (r response) target() any {
	if r.encoded != nil {
		return r.encoded
	}
	return r.decoded
}

func (r response) size() int {
	if r.encoded != nil {
		return r.encoded.Data.Len()
	}
	return proto.Size(r.decoded)
}

func (r response) free() {
	if r.encoded != nil {
		r.encoded.Free()
	}
}

// forward writes a response as JSON.
func (h *jsonHandler) forward(ctx context.Context, w http.ResponseWriter, r *http.Request, out response) {
	if out.encoded != nil {
		buffer := out.encoded.Data.MaterializeToBuffer(mem.DefaultBufferPool())
		defer buffer.Free()
		data := buffer.ReadOnlyData()
		if len(data) > pieceBytes {
			runtime.ForwardResponseMessage(ctx, h.mux, headersOnly{h.marshal}, w, r, out.decoded)
			// After a failure, the text is incomplete, so no client can take it for a response.
			_ = h.writeRange(&stallWriter{ResponseWriter: w, handler: h, address: r.RemoteAddr, held: len(data)}, data)
			return
		}
		if err := proto.Unmarshal(data, out.decoded); err != nil {
			runtime.HTTPError(ctx, h.mux, h.marshal, w, r, err)
			return
		}
	}
	runtime.ForwardResponseMessage(ctx, h.mux, h.marshal, h.newStallWriter(w, r, false), r, out.decoded)
}

// headersOnly makes the gateway write the headers of a response, and leave the body to the caller.
type headersOnly struct{ *marshaler }

// Marshal implements runtime.Marshaler.
func (headersOnly) Marshal(any) ([]byte, error) { return nil, nil }

// writeRange writes an encoded RangeResponse as JSON, decoding one key-value pair at a time.
func (h *jsonHandler) writeRange(w http.ResponseWriter, data []byte) error {
	text, tail, err := h.aroundKVs(data)
	if err != nil {
		return err
	}
	var kv mvccpb.KeyValue
	separator := ""
	for f := wire.Read(data); f.Next(); {
		if !f.IsBytes(fieldKVs) {
			continue
		}
		if err := proto.Unmarshal(f.Bytes, &kv); err != nil {
			return err
		}
		text, err = h.marshal.MarshalAppend(append(text, separator...), &kv)
		if err != nil {
			return err
		}
		separator = ","
		if len(text) >= pieceBytes {
			if _, err := w.Write(text); err != nil {
				return err
			}
			text = text[:0]
		}
	}
	_, err = w.Write(append(text, tail...))
	return err
}

// aroundKVs returns the JSON of an encoded RangeResponse before its first key-value pair and after
// its last one.
func (h *jsonHandler) aroundKVs(data []byte) (head, tail []byte, err error) {
	var others []byte
	f := wire.Read(data)
	for f.Next() {
		if !f.IsBytes(fieldKVs) {
			others = append(others, f.Raw()...)
		}
	}
	var outline pb.RangeResponse
	if err := errors.Join(f.Err(), proto.Unmarshal(others, &outline)); err != nil {
		return nil, nil, err
	}
	outline.Kvs = []*mvccpb.KeyValue{{}} // The only list gets a placeholder.
	text, err := h.marshal.Marshal(&outline)
	if err != nil {
		return nil, nil, err
	}
	before, after, _ := bytes.Cut(text, []byte("[{}]"))
	return slices.Concat(before, []byte("[")), slices.Concat([]byte("]"), after), nil
}

// marshaler encodes the gateway's responses. An error has the fields of etcd 3.6 and later,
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
