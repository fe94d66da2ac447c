package rpc

import (
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/transport/http2"
)

// response is the sending side of a call. It sends the header once, then the messages, then the
// status once. It is safe for concurrent use. The lock is held while sending, so that an expiring
// deadline cannot interleave its status with another send.
type response struct {
	stream  *http2.Stream
	request *request

	mu              sync.Mutex
	header, trailer metadata.MD
	headerSent      bool
	statusSent      bool
}

func (r *response) setHeader(md metadata.MD) error {
	if len(md) == 0 {
		return nil
	}
	if err := validMetadata(md); err != nil {
		return status.Error(codes.Internal, err.Error())
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.headerSent {
		return status.Error(codes.Internal, "transport: SendHeader called multiple times")
	}
	r.header = metadata.Join(r.header, md)
	return nil
}

func (r *response) setTrailer(md metadata.MD) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.trailer = metadata.Join(r.trailer, md)
}

// sendMessage sends one message of a stream, preceded by the header if it is the first.
func (r *response) sendMessage(resp *http2.Response) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.headerSent {
		resp.Header = r.headerFields()
		r.headerSent = true
	}
	return r.stream.Send(resp)
}

// sendWhole sends the header, message and status of a unary call. If it returns http2.ErrNoMemory,
// nothing was sent.
func (r *response) sendWhole(resp *http2.Response) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.statusSent {
		resp.Data.Free()
		return http2.ErrEnded
	}
	resp.Header = r.headerFields()
	resp.Trailer = r.request.trailer
	resp.Last = true
	err := r.stream.Send(resp)
	r.statusSent = err == nil || !errors.Is(err, http2.ErrNoMemory)
	r.headerSent = r.statusSent
	return err
}

// NoConnection is the text of an Unavailable status for a call that was not processed. etcd's Go
// client and kvd's proxy retry even a write after it.
const NoConnection = "there is no connection available"

// end sends the call's status, unless one was already sent. A nil error means OK. It returns the
// error that the client will see.
func (r *response) end(err error) error {
	s := status.Convert(callerError(err))
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.statusSent {
		return s.Err()
	}
	resp := http2.Response{Last: true}
	switch {
	case r.headerSent:
		resp.Trailer = statusFields(0, "", s, r.trailer)
	case len(r.header) > 0:
		resp.Header = r.headerFields()
		resp.Trailer = statusFields(0, "", s, r.trailer)
	default:
		resp.Header = statusFields(200, r.request.contentType, s, r.trailer)
	}
	r.headerSent = true
	r.statusSent = true
	r.stream.Send(&resp) //nolint:errcheck // the client has disconnected
	return s.Err()
}

func (r *response) headerFields() []hpack.HeaderField {
	if len(r.header) == 0 {
		return r.request.header
	}
	return appendMetadata(slices.Clip(r.request.header), r.header)
}

const detailsKey = "grpc-status-details-bin"

// statusFields returns the header fields that encode a status. If code is not 0, they form a
// trailers-only response with that HTTP status.
func statusFields(code int, contentType string, s *status.Status, trailer metadata.MD) []hpack.HeaderField {
	var fields []hpack.HeaderField
	if code > 0 {
		fields = append(fields,
			hpack.HeaderField{Name: ":status", Value: strconv.Itoa(code)},
			hpack.HeaderField{Name: "content-type", Value: contentType},
		)
	}
	fields = append(fields,
		hpack.HeaderField{Name: "grpc-status", Value: strconv.Itoa(int(s.Code()))},
		hpack.HeaderField{Name: "grpc-message", Value: encodeMessage(s.Message())},
	)
	if p := s.Proto(); len(p.GetDetails()) > 0 {
		if b, err := proto.Marshal(p); err == nil {
			fields = append(fields, hpack.HeaderField{Name: detailsKey, Value: base64.RawStdEncoding.EncodeToString(b)})
			trailer = metadata.Join(trailer)
			delete(trailer, detailsKey)
		}
	}
	return appendMetadata(fields, trailer)
}

func appendMetadata(fields []hpack.HeaderField, md metadata.MD) []hpack.HeaderField {
	for key, values := range md {
		if reserved(key) {
			continue
		}
		for _, v := range values {
			if strings.HasSuffix(key, binarySuffix) {
				v = base64.RawStdEncoding.EncodeToString([]byte(v))
			}
			fields = append(fields, hpack.HeaderField{Name: key, Value: v})
		}
	}
	return fields
}

// encodeMessage percent-encodes a status message for the grpc-message field.
func encodeMessage(text string) string {
	var b strings.Builder
	b.Grow(len(text))
	for _, c := range []byte(string([]rune(text))) { // invalid UTF-8 becomes utf8.RuneError
		if c >= ' ' && c <= '~' && c != '%' {
			b.WriteByte(c)
		} else {
			fmt.Fprintf(&b, "%%%02X", c)
		}
	}
	return b.String()
}
