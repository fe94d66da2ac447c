package rpc

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/budget"
	"kvd/internal/http2"
)

// unary serves a unary call.
func (c *call) unary() {
	defer c.done()
	watch := c.observe(c)
	reply, err := c.answer(&watch)
	if err == nil {
		watch.sent(reply.Data.Len())
		err = c.reply(reply)
	}
	if err != nil {
		err = c.end(err)
	}
	watch.end(err)
}

// answer passes the request to the handler and returns its reply.
func (c *call) answer(watch *observer) (*Message, error) {
	var data mem.BufferSlice
	err := c.requestErr
	if err == nil {
		data, err = c.decompress(c.body.flag(), mem.BufferSlice{mem.SliceBuffer(c.body.take())})
	}
	if err != nil {
		c.conn.unreadable(err)
		return nil, err
	}
	if c.body.flag() != 0 && data.Len() > budget.Free {
		r, err := c.admitDecompressed(data.Len())
		defer r.Done()
		if err != nil {
			return nil, err
		}
	}
	watch.received(data.Len())
	ctx := watch.ctx
	if hook := c.transport.o.Context; hook != nil {
		ctx = hook(ctx, c.request.metadata)
	}
	request := &Message{data}
	if err := c.request.refused; err != nil {
		request.Free()
		return nil, err
	}
	return c.request.handler.Unary(ctx, request)
}

// reply sends the answer of a unary call.
func (c *call) reply(m *Message) error {
	data, flag, err := c.encodePayload(m.Data)
	if err != nil {
		return err
	}
	head := messageHeader(flag, data.Len())
	return c.sendReply(&http2.Answer{Head: head[:], Data: data})
}

// sendReply sends an answer that has its data, with header and trailers.
func (c *call) sendReply(a *http2.Answer) error {
	c.mu.Lock()
	late := c.trailerSent
	c.headerSent, c.trailerSent = true, true
	c.mu.Unlock()
	if late {
		a.Data.Free()
		return status.FromContextError(context.DeadlineExceeded).Err()
	}
	a.Header, a.Trailer, a.Last, a.Droppable = c.headerFields(), c.request.trailer, true, true
	err := c.Send(a)
	if errors.Is(err, http2.ErrNoMemory) {
		c.mu.Lock()
		c.headerSent, c.trailerSent = false, false // the caller ends the call
		c.mu.Unlock()
		// The call has been executed, so the code is the one that leaves the outcome open.
		return status.Error(codes.Unavailable, c.transport.o.Memory.Answers.Dropped())
	}
	return c.sendError(err)
}

func messageHeader(flag byte, length int) (head [messageHeaderLen]byte) {
	head[0] = flag
	binary.BigEndian.PutUint32(head[1:], uint32(length))
	return head
}

// sendError returns the gRPC status for an error of the HTTP/2 stream.
func (c *call) sendError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, http2.ErrTooLarge):
		return status.Error(codes.Internal, "transport: trying to send header list size larger than the limit set by peer")
	case c.Err() != nil:
		return status.FromContextError(c.Err()).Err()
	}
	return status.Error(codes.Canceled, context.Canceled.Error())
}

// end sends the status of the call, which is OK for nil, unless it has been sent. It returns the
// error as the client sees it.
func (c *call) end(err error) error {
	s, ok := status.FromError(err)
	if !ok {
		s = status.FromContextError(err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.trailerSent {
		return s.Err()
	}
	c.trailerSent = true
	a := http2.Answer{Last: true}
	if c.headerSent || len(c.header) > 0 {
		if !c.headerSent {
			a.Header = c.headerFields()
		}
		a.Trailer = statusFields(0, "", s, c.trailer)
	} else {
		a.Header = statusFields(200, c.request.contentType, s, c.trailer)
	}
	c.headerSent = true
	c.Send(&a) //nolint:errcheck // the client is gone
	return s.Err()
}

// headerFields returns the header of an answer.
func (c *call) headerFields() []hpack.HeaderField {
	if len(c.header) == 0 {
		return c.request.header
	}
	return appendMetadata(slices.Clip(c.request.header), c.header)
}

const detailsKey = "grpc-status-details-bin"

// statusFields returns the fields that carry a status. With an HTTP code they are header and
// trailers in one.
func statusFields(code int, contentType string, s *status.Status, trailer metadata.MD) []hpack.HeaderField {
	var fields []hpack.HeaderField
	if code > 0 {
		fields = append(fields, hpack.HeaderField{Name: ":status", Value: strconv.Itoa(code)}, hpack.HeaderField{Name: "content-type", Value: contentType})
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

// encodeMessage percent-encodes the message of a status for a header.
func encodeMessage(text string) string {
	plain := func(c byte) bool { return c >= ' ' && c <= '~' && c != '%' }
	i := 0
	for i < len(text) && plain(text[i]) {
		i++
	}
	if i == len(text) {
		return text
	}
	var b strings.Builder
	for _, r := range text { // invalid UTF-8 becomes utf8.RuneError
		var buf [utf8.UTFMax]byte
		for _, c := range buf[:utf8.EncodeRune(buf[:], r)] {
			if plain(c) {
				b.WriteByte(c)
			} else {
				fmt.Fprintf(&b, "%%%02X", c)
			}
		}
	}
	return b.String()
}

// decompress returns the uncompressed message, and frees data if that is another one.
func (c *call) decompress(flag byte, data mem.BufferSlice) (mem.BufferSlice, error) {
	if flag == 0 {
		return data, nil
	}
	defer data.Free()
	switch {
	case flag != 1:
		return nil, status.Errorf(codes.Internal, "grpc: received unexpected payload format %d", flag)
	case c.request.encoding == "" || c.request.encoding == encoding.Identity:
		return nil, status.Error(codes.Internal, "grpc: compressed flag set with identity or empty encoding")
	}
	most := c.transport.o.MaxMessage
	r, err := c.request.compressor.Decompress(data.Reader())
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: failed to decompress the message: %v", err)
	}
	if closer, ok := r.(io.Closer); ok {
		defer closer.Close()
	}
	b, err := io.ReadAll(io.LimitReader(r, int64(most)+1))
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: failed to read decompressed data: %v", err)
	}
	if len(b) > most {
		return nil, status.Errorf(codes.ResourceExhausted, "grpc: received message after decompression larger than max %d", most)
	}
	return mem.BufferSlice{mem.SliceBuffer(b[:len(b):len(b)])}, nil
}

// encodePayload returns a message as it is sent, compressed if the client compresses, and frees
// data if that is another one.
func (c *call) encodePayload(data mem.BufferSlice) (sent mem.BufferSlice, flag byte, err error) {
	n := data.Len()
	if c.request.compressor != nil && n > 0 {
		return c.compressPayload(data)
	}
	if n > math.MaxInt32 {
		data.Free()
		return nil, 0, status.Errorf(codes.ResourceExhausted, "grpc: trying to send message larger than max (%d vs. %d)", n, math.MaxInt32)
	}
	return data, 0, nil
}

func (c *call) compressPayload(data mem.BufferSlice) (out mem.BufferSlice, flag byte, err error) {
	defer data.Free()
	w := mem.NewWriter(&out, mem.DefaultBufferPool())
	if err := c.compress(w, data); err != nil {
		out.Free()
		return nil, 0, status.Errorf(codes.Internal, "grpc: error while compressing: %v", err)
	}
	return out, 1, nil
}

func (c *call) compress(w io.Writer, data mem.BufferSlice) error {
	z, err := c.request.compressor.Compress(w)
	if err != nil {
		return err //nolint:wrapcheck // the caller does
	}
	for _, b := range data {
		if _, err := z.Write(b.ReadOnlyData()); err != nil {
			return err //nolint:wrapcheck // the caller does
		}
	}
	return z.Close() //nolint:wrapcheck // the caller does
}
