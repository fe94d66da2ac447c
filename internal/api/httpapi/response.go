package httpapi

import (
	"bytes"
	"context"
	"errors"
	"net/http"
	"slices"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	rpcserver "kvd/internal/transport/rpc"
)

// fieldKVs is the number of the field kvs in a RangeResponse.
const fieldKVs = 2

// response receives the response to a unary RPC. A range response stays encoded, so that a large one
// can be converted piece by piece, and never exists as a decoded message or as text.
type response struct {
	decoded proto.Message
	encoded *rpcserver.Message // if not nil, it receives the response instead of decoded
}

func newResponse(w http.ResponseWriter, to route) response {
	out := response{decoded: to.out.New().Interface()}
	_, socket := w.(*frameWriter) // A WebSocket message is buffered as a whole.
	if to.method == rpcserver.Range && !socket {
		out.encoded = &rpcserver.Message{}
	}
	return out
}

// target returns the argument for Invoke.
func (out response) target() any {
	if out.encoded != nil {
		return out.encoded
	}
	return out.decoded
}

func (out response) size() int {
	if out.encoded != nil {
		return out.encoded.Data.Len()
	}
	return proto.Size(out.decoded)
}

func (out response) free() {
	if out.encoded != nil {
		out.encoded.Free()
	}
}

// forward writes a response as JSON.
func (t *jsonHandler) forward(ctx context.Context, w http.ResponseWriter, r *http.Request, out response) {
	if out.encoded != nil {
		buffer := out.encoded.Data.MaterializeToBuffer(mem.DefaultBufferPool())
		defer buffer.Free()
		data := buffer.ReadOnlyData()
		if len(data) > pieceBytes {
			runtime.ForwardResponseMessage(ctx, t.mux, headersOnly{t.marshal}, w, r, out.decoded)
			// After a failure, the text is incomplete, so no client can take it for a response.
			_ = t.writeRange(&stallWriter{ResponseWriter: w, handler: t, address: r.RemoteAddr, held: len(data)}, data)
			return
		}
		if err := proto.Unmarshal(data, out.decoded); err != nil {
			runtime.HTTPError(ctx, t.mux, t.marshal, w, r, err)
			return
		}
	}
	runtime.ForwardResponseMessage(ctx, t.mux, t.marshal, t.inPieces(w, r), r, out.decoded)
}

// headersOnly makes the gateway write the headers of a response, and leave the body to the caller.
type headersOnly struct{ *marshaler }

// Marshal implements runtime.Marshaler.
func (headersOnly) Marshal(any) ([]byte, error) { return nil, nil }

// writeRange writes an encoded RangeResponse as JSON, decoding one key-value pair at a time.
func (t *jsonHandler) writeRange(w http.ResponseWriter, data []byte) error {
	text, tail, err := t.aroundKVs(data)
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
		text, err = t.marshal.MarshalAppend(append(text, separator...), &kv)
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
func (t *jsonHandler) aroundKVs(data []byte) (head, tail []byte, err error) {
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
	text, err := t.marshal.Marshal(&outline)
	if err != nil {
		return nil, nil, err
	}
	before, after, _ := bytes.Cut(text, []byte("[{}]"))
	return slices.Concat(before, []byte("[")), slices.Concat([]byte("]"), after), nil
}
