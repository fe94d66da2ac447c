package rpc

import (
	"cmp"
	"context"
	"errors"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"time"

	xhttp2 "golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/transport/http2"
)

// responseParser parses the frames of one response into messages and a status. Only the read
// goroutine may use it.
type responseParser struct {
	chunks *chunkPool
	began  bool  // the header has arrived
	ended  bool  // the status has arrived
	status error // nil means OK

	head    [messageHeaderLen]byte
	headLen int
	missing int             // message bytes still expected; valid once head is complete
	parts   mem.BufferSlice // the completed chunks of the message
	part    []byte          // the chunk that is being filled
}

// header handles the header, the trailers or a trailers-only response.
func (p *responseParser) header(fields []hpack.HeaderField, last bool) error {
	if !p.began {
		code := fieldValue(fields, ":status")
		kind := fieldValue(fields, "content-type")
		if strings.HasPrefix(code, "1") && !last { // an informational response; the real header follows
			return nil
		}
		if _, isGRPC := contentSubtype(kind); !isGRPC {
			return nonGRPCStatus(code, kind)
		}
		p.began = true
	} else if !last {
		return status.Error(codes.Internal, "a HEADERS frame cannot appear in the middle of a stream")
	}
	if last {
		p.ended = true
		p.status = parseStatus(fields)
	}
	return nil
}

// next consumes data up to the end of the current message. It returns the message if it is
// complete, and the unconsumed data.
func (p *responseParser) next(data []byte) (message mem.BufferSlice, complete bool, rest []byte, err error) {
	if !p.began {
		return nil, false, nil, status.Error(codes.Internal, "the server sent data before the response header")
	}
	if p.headLen < messageHeaderLen {
		n := copy(p.head[p.headLen:], data)
		p.headLen += n
		data = data[n:]
		if p.headLen < messageHeaderLen {
			return nil, false, nil, nil
		}
		if p.head[0] != 0 {
			return nil, false, nil, status.Error(codes.Internal,
				"the server sent a compressed message although compression was not requested")
		}
		p.missing, err = messageLength(p.head[:], math.MaxInt32)
		if err != nil {
			return nil, false, nil, err
		}
	}
	for p.missing > 0 && len(data) > 0 {
		data = p.fill(data)
	}
	if p.missing > 0 {
		return nil, false, nil, nil
	}
	message = p.parts
	p.parts = nil
	p.headLen = 0
	return message, true, data, nil
}

// fill copies data into the current chunk of the message. It allocates memory as data arrives,
// regardless of the announced length.
func (p *responseParser) fill(data []byte) (rest []byte) {
	if p.part == nil && p.missing >= chunkBytes {
		p.part = (*p.chunks.Get(chunkBytes))[:0]
	} else if p.part == nil {
		p.part = make([]byte, 0, p.missing)
	}
	n := min(len(data), cap(p.part)-len(p.part))
	p.part = append(p.part, data[:n]...)
	p.missing -= n
	switch len(p.part) {
	case chunkBytes:
		p.parts = append(p.parts, mem.NewBuffer(new(p.part), p.chunks))
		p.part = nil
	case cap(p.part):
		p.parts = append(p.parts, mem.SliceBuffer(p.part))
		p.part = nil
	}
	return data[n:]
}

// outcome returns the status of a response whose stream has ended.
func (p *responseParser) outcome() error {
	switch {
	case !p.ended:
		return status.Error(codes.Internal, "server closed the stream without sending trailers")
	case p.status == nil && p.headLen > 0:
		return status.Error(codes.Internal, "the server ended the call in the middle of a message")
	}
	return p.status
}

const chunkBytes = 32 << 10

// chunkPool holds the buffers for long messages. gRPC's own pool is not used because it zeroes a
// buffer on every use.
type chunkPool struct{ pool sync.Pool }

// Get implements mem.BufferPool. It always returns a buffer of chunkBytes.
func (p *chunkPool) Get(int) *[]byte {
	if b, ok := p.pool.Get().(*[]byte); ok {
		return b
	}
	return new(make([]byte, chunkBytes))
}

// Put implements mem.BufferPool.
func (p *chunkPool) Put(b *[]byte) { p.pool.Put(b) }

func fieldValue(fields []hpack.HeaderField, name string) string {
	for i := range fields {
		if fields[i].Name == name {
			return fields[i].Value
		}
	}
	return ""
}

// parseMetadata returns the fields that gRPC does not reserve, as metadata.
func parseMetadata(fields []hpack.HeaderField) (metadata.MD, error) {
	md := metadata.MD{}
	for _, f := range fields {
		if reserved(f.Name) {
			continue
		}
		value, err := decodeMetadata(f.Name, f.Value)
		if err != nil {
			return nil, status.Errorf(codes.Internal, "transport: malformed %s: %v", f.Name, err)
		}
		md[f.Name] = append(md[f.Name], value)
	}
	return md, nil
}

// parseStatus returns the status in the trailers, or nil if it is OK.
func parseStatus(fields []hpack.HeaderField) error {
	number := fieldValue(fields, "grpc-status")
	code, err := strconv.ParseUint(number, 10, 31)
	switch {
	case err != nil:
		return status.Errorf(codes.Unknown, "transport: malformed grpc-status: %q", number)
	case code == 0:
		return nil
	}
	text := fieldValue(fields, "grpc-message")
	if plain, err := url.PathUnescape(text); err == nil {
		text = plain
	}
	s := status.New(codes.Code(code), text)
	details, err := decodeMetadata(detailsKey, fieldValue(fields, detailsKey))
	if whole := s.Proto(); err == nil && proto.Unmarshal([]byte(details), whole) == nil && whole.Code == int32(code) {
		s = status.FromProto(whole)
	}
	return s.Err()
}

// nonGRPCStatus returns the status for a response that is not gRPC, such as a load balancer's error
// page. It maps HTTP status codes as the gRPC specification prescribes.
func nonGRPCStatus(httpStatus, kind string) error {
	code := codes.Unknown
	switch n, _ := strconv.Atoi(httpStatus); n {
	case http.StatusBadRequest, 0:
		code = codes.Internal
	case http.StatusUnauthorized:
		code = codes.Unauthenticated
	case http.StatusForbidden:
		code = codes.PermissionDenied
	case http.StatusNotFound:
		code = codes.Unimplemented
	case http.StatusTooManyRequests, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		code = codes.Unavailable
	}
	return status.Errorf(code, "the response is not gRPC: HTTP status %.20s, content-type %.100q",
		cmp.Or(httpStatus, "missing"), kind)
}

// unprocessedError is an Unavailable status for a call that the server did not process.
type unprocessedError struct{ error }

// GRPCStatus lets package status convert the error.
func (e unprocessedError) GRPCStatus() *status.Status {
	return status.New(codes.Unavailable, e.Error())
}

// Unprocessed reports whether a Client's call failed before the server processed it. Such a call is
// safe to retry, even if it is a write.
func Unprocessed(err error) bool {
	_, is := errors.AsType[unprocessedError](err)
	return is
}

// Refused reports whether the server rejected a Client's call with REFUSED_STREAM, which means that it
// has too many open requests. Such a call is also Unprocessed.
func Refused(err error) bool {
	e, _ := errors.AsType[unprocessedError](err)
	return errors.Is(e.error, http2.ResetError(xhttp2.ErrCodeRefusedStream))
}

// abortStatus converts an http2.Abort to a status. It returns other errors unchanged.
func abortStatus(err error) error {
	abort, ok := errors.AsType[*http2.Abort](err)
	switch {
	case !ok:
		return err
	case abort.Unprocessed:
		return unprocessedError{abort.Cause}
	}
	code := codes.Unavailable
	if reset, ok := errors.AsType[http2.ResetError](abort.Cause); ok {
		switch xhttp2.ErrCode(reset) {
		case xhttp2.ErrCodeRefusedStream:
		case xhttp2.ErrCodeCancel:
			code = codes.Canceled
		case xhttp2.ErrCodeEnhanceYourCalm, xhttp2.ErrCodeFlowControl:
			code = codes.ResourceExhausted
		case xhttp2.ErrCodeInadequateSecurity:
			code = codes.PermissionDenied
		default:
			code = codes.Internal
		}
	}
	return status.Error(code, abort.Error())
}

// deadlineStatus returns the status of a failed call. A server cancels a call at its deadline,
// possibly before the timer of ctx fires, so a cancellation after the deadline is reported as
// DeadlineExceeded.
func deadlineStatus(ctx context.Context, err error) error {
	if deadline, ok := ctx.Deadline(); ok && status.Code(err) == codes.Canceled && !time.Now().Before(deadline) {
		err = context.DeadlineExceeded
	}
	return callerError(err)
}
