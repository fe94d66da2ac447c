package httpapi

import (
	"bytes"
	"encoding/json"
	"net/http"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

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
