package rpc

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/transport/http2"
)

const contentType = "application/grpc"

// request holds everything that is derived from a call's header. Calls with equal headers share one
// request.
type request struct {
	name        string
	metadata    metadata.MD
	contentType string // the content type of the response
	handler     Handler
	method      Method
	rejectErr   error

	// If rejection is not nil, the call fails with that gRPC status and with httpStatus.
	rejection  *status.Status
	httpStatus int
	web        bool // the content type is not gRPC at all; see Server.Web

	encoding   string              // message compression in both directions; empty for none
	compressor encoding.Compressor // implements encoding
	size       int

	header  []hpack.HeaderField // the header of a response that has no metadata
	trailer []hpack.HeaderField // the trailer of a successful response
}

// prepare derives a request from a call's header.
func (t *transport) prepare(h *http2.Header) *request {
	r := &request{
		name:        h.Path,
		contentType: contentType,
		metadata:    make(metadata.MD, len(h.Fields)),
		httpStatus:  200,
		size:        h.Size,
	}
	valid, given := false, ""
	var malformed *status.Status
	for _, f := range h.Fields {
		switch {
		case f.Name == "content-type":
			subtype, ok := contentSubtype(f.Value)
			if !ok {
				given = f.Value
				continue
			}
			valid = true
			if subtype != "" {
				r.contentType = contentType + "+" + subtype
			}
		case f.Name == "grpc-encoding":
			r.encoding = f.Value
			continue
		case reserved(f.Name) && f.Name != ":authority" && f.Name != "user-agent":
			continue
		}
		value, err := decodeMetadata(f.Name, f.Value)
		if err != nil {
			malformed = status.Newf(codes.Internal, "malformed binary metadata %q in header %q: %v", f.Value, f.Name, err)
			continue
		}
		r.metadata[f.Name] = append(r.metadata[f.Name], value)
	}
	authorities := len(r.metadata[":authority"])
	hosts := len(r.metadata["host"])
	switch {
	case authorities > 1 || hosts > 1:
		r.reject(400, status.Newf(codes.Internal,
			"num values of :authority: %v, num values of host: %v, both must only have 1 value as per HTTP/2 spec",
			authorities, hosts))
	case !valid:
		r.reject(415, status.Newf(codes.InvalidArgument, "invalid gRPC request content-type %q", given))
		r.web = !strings.HasPrefix(given, contentType)
	case malformed != nil:
		r.reject(400, malformed)
	case authorities+hosts == 0:
		r.reject(400, status.New(codes.Internal, "no host or :authority header present"))
	case h.Method != "POST":
		r.reject(405, status.Newf(codes.Internal, "Received a HEADERS frame with :method %q which should be POST", h.Method))
	default:
		t.find(r)
	}
	if authorities == 0 && hosts > 0 {
		r.metadata[":authority"] = r.metadata["host"]
	}
	delete(r.metadata, "host")
	r.header = []hpack.HeaderField{{Name: ":status", Value: "200"}, {Name: "content-type", Value: r.contentType}}
	if r.compressor != nil {
		r.header = append(r.header, hpack.HeaderField{Name: "grpc-encoding", Value: r.encoding})
	}
	r.trailer = []hpack.HeaderField{{Name: "grpc-status", Value: "0"}, {Name: "grpc-message"}}
	return r
}

func (r *request) reject(code int, why *status.Status) {
	r.httpStatus = code
	r.rejection = why
}

// find sets the request's handler, or sets its rejection if the call cannot be served.
func (t *transport) find(r *request) {
	name, ok := strings.CutPrefix(r.name, "/")
	slash := strings.LastIndexByte(name, '/')
	if !ok || slash < 0 {
		r.rejection = status.Newf(codes.Unimplemented, "malformed method name: %q", r.name)
		return
	}
	r.handler = t.o.Handlers[r.name]
	r.method = MethodOf(r.name)
	if r.handler.Unary != nil {
		r.rejectErr = t.rejectErrs[r.name]
	} else if r.handler.Stream == nil && t.o.Fallback == nil {
		if service, method := name[:slash], name[slash+1:]; t.services[service] {
			r.rejection = status.Newf(codes.Unimplemented, "unknown method %v for service %v", method, service)
		} else {
			r.rejection = status.Newf(codes.Unimplemented, "unknown service %v", service)
		}
		return
	}
	if r.encoding == "" || r.encoding == encoding.Identity {
		return
	}
	r.compressor = encoding.GetCompressor(r.encoding)
	if r.compressor == nil {
		r.rejection = status.Newf(codes.Unimplemented, "grpc: Decompressor is not installed for grpc-encoding %q", r.encoding)
	}
}

// contentSubtype returns the part of a content type after application/grpc.
func contentSubtype(value string) (subtype string, ok bool) {
	rest, ok := strings.CutPrefix(value, contentType)
	switch {
	case !ok:
		return "", false
	case rest == "":
		return "", true
	case rest[0] == '+' || rest[0] == ';':
		return rest[1:], true
	}
	return "", false
}

// reserved reports whether a field belongs to the protocol, and is not metadata.
func reserved(name string) bool {
	switch name {
	case "content-type", "user-agent", "grpc-message-type", "grpc-encoding",
		"grpc-message", "grpc-status", "grpc-timeout", "te":
		return true
	}
	return strings.HasPrefix(name, ":")
}

const binarySuffix = "-bin"

func decodeMetadata(name, value string) (string, error) {
	if !strings.HasSuffix(name, binarySuffix) {
		return value, nil
	}
	e := base64.RawStdEncoding
	if len(value)%4 == 0 { // the value is padded or needs no padding
		e = base64.StdEncoding
	}
	b, err := e.DecodeString(value)
	return string(b), err
}

// parseTimeout parses the value of grpc-timeout.
func parseTimeout(s string) (time.Duration, error) {
	switch {
	case len(s) < 2:
		return 0, fmt.Errorf("transport: timeout string is too short: %q", s)
	case len(s) > 9:
		return 0, fmt.Errorf("transport: timeout string is too long: %q", s)
	}
	i := strings.IndexByte("HMSmun", s[len(s)-1])
	if i < 0 {
		return 0, fmt.Errorf("transport: timeout unit is not recognized: %q", s)
	}
	unit := [...]time.Duration{time.Hour, time.Minute, time.Second, time.Millisecond, time.Microsecond, time.Nanosecond}[i]
	n, err := strconv.ParseUint(s[:len(s)-1], 10, 64)
	if err != nil {
		return 0, err
	}
	if d := unit * time.Duration(n); d/unit == time.Duration(n) {
		return d, nil
	}
	return 1<<63 - 1, nil
}

var errNoMetadataKey = errors.New("there is an empty key in the header")

// validMetadata returns an error for metadata that cannot be sent.
func validMetadata(md metadata.MD) error {
	for key, values := range md {
		if key == "" {
			return errNoMetadataKey
		}
		if key[0] == ':' {
			continue
		}
		for i := range len(key) {
			if c := key[i]; (c < 'a' || c > 'z') && (c < '0' || c > '9') && c != '.' && c != '-' && c != '_' {
				return fmt.Errorf("header key %q contains illegal characters not in [0-9a-z-_.]", key)
			}
		}
		if strings.HasSuffix(key, binarySuffix) {
			continue
		}
		for _, v := range values {
			for i := range len(v) {
				if v[i] < ' ' || v[i] > '~' {
					return fmt.Errorf("header key %q contains value with non-printable ASCII characters", key)
				}
			}
		}
	}
	return nil
}
