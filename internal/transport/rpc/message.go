package rpc

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/transport/http2"
)

// Message is one encoded message. Its buffers may be pooled, so the receiver of a Message must free
// it.
type Message struct {
	Data mem.BufferSlice
	// Reserved marks a unary response whose memory the handler has reserved. It is never dropped for lack of memory.
	Reserved bool
}

// Source generates a long message incrementally as the client reads it.
type Source = http2.Source

// MessageOf returns a message consisting of the size bytes that s generates. It can be sent only
// once.
func MessageOf(s Source, size int) *Message {
	return &Message{Data: mem.BufferSlice{http2.BufferOf(s, size)}}
}

// Free releases the buffers and leaves the message empty.
func (m *Message) Free() {
	m.Data.Free()
	m.Data = nil
}

// Take frees the message and returns its bytes. The caller may retain them but must not modify
// them.
func (m *Message) Take() []byte {
	if len(m.Data) == 1 {
		if b, ok := m.Data[0].(mem.SliceBuffer); ok { // not pooled, so no copy is needed
			m.Data = nil
			return b[:len(b):len(b)]
		}
	}
	b := m.Data.Materialize()
	m.Free()
	return b
}

// Codec passes a *Message through unchanged, and encodes and decodes a proto.Message as protobuf.
type Codec struct{}

// Name returns the content subtype. On the wire, all messages are plain protobuf.
func (Codec) Name() string { return "proto" }

// Marshal returns the encoding of a message. The buffers are freed after they have been sent.
func (Codec) Marshal(v any) (mem.BufferSlice, error) {
	switch m := v.(type) {
	case *Message:
		return m.Data, nil
	case proto.Message:
		data, err := proto.Marshal(m)
		return mem.BufferSlice{mem.SliceBuffer(data)}, err
	}
	return nil, fmt.Errorf("encode %T: not a message", v)
}

// Unmarshal decodes data into v. A *Message takes its own reference to data, so the caller must
// still free data.
func (Codec) Unmarshal(data mem.BufferSlice, v any) error {
	switch m := v.(type) {
	case *Message:
		data.Ref()
		m.Data = data
		return nil
	case proto.Message:
		bytes := data.MaterializeToBuffer(mem.DefaultBufferPool())
		defer bytes.Free()
		return proto.Unmarshal(bytes.ReadOnlyData(), m)
	}
	return fmt.Errorf("decode into %T: not a message", v)
}

// encode encodes an outgoing message. Any error is a gRPC status.
func encode(m any) (mem.BufferSlice, error) {
	data, err := Codec{}.Marshal(m)
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: error while marshaling: %v", err)
	}
	return data, nil
}

// sendTooLarge returns the status for an outgoing message of n bytes that no message header can describe.
func sendTooLarge(n int) error {
	return status.Errorf(codes.ResourceExhausted,
		"grpc: trying to send message larger than max (%d vs. %d)", n, math.MaxInt32)
}

// receiveTooLarge returns the status for an incoming message of n bytes that exceeds the limit.
func receiveTooLarge(n, limit int) error {
	return status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", n, limit)
}

// decode decodes a received message and frees it.
func decode(data mem.BufferSlice, to any) error {
	defer data.Free()
	if err := (Codec{}).Unmarshal(data, to); err != nil {
		return status.Errorf(codes.Internal, "grpc: failed to unmarshal the received message: %v", err)
	}
	return nil
}

// decompress returns the uncompressed form of a request message. flag is the compression flag from
// the message header.
func (r *request) decompress(flag byte, message []byte, limit int) ([]byte, error) {
	switch {
	case flag == 0:
		return message, nil
	case flag != 1:
		return nil, status.Errorf(codes.Internal, "grpc: received unexpected payload format %d", flag)
	case r.compressor == nil:
		return nil, status.Error(codes.Internal, "grpc: compressed flag set with identity or empty encoding")
	}
	z, err := r.compressor.Decompress(bytes.NewReader(message))
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: failed to decompress the message: %v", err)
	}
	if closer, ok := z.(io.Closer); ok {
		defer closer.Close()
	}
	b, err := io.ReadAll(io.LimitReader(z, int64(limit)+1))
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: failed to read decompressed data: %v", err)
	}
	if len(b) > limit {
		return nil, status.Errorf(codes.ResourceExhausted,
			"grpc: received message after decompression larger than max %d", limit)
	}
	return slices.Clip(b), nil
}

// frame returns the header and payload of a response message. It compresses the payload if the
// client uses compression. It frees data unless it returns data itself.
func (r *request) frame(data mem.BufferSlice) (head [messageHeaderLen]byte, sent mem.BufferSlice, err error) {
	n := data.Len()
	switch {
	case r.compressor != nil && n > 0:
		if data, err = r.compress(data); err != nil {
			return head, nil, status.Errorf(codes.Internal, "grpc: error while compressing: %v", err)
		}
		head[0] = 1
		n = data.Len()
	case n > math.MaxInt32:
		data.Free()
		return head, nil, sendTooLarge(n)
	}
	binary.BigEndian.PutUint32(head[1:], uint32(n))
	return head, data, nil
}

func (r *request) compress(data mem.BufferSlice) (mem.BufferSlice, error) {
	defer data.Free()
	var out mem.BufferSlice
	z, err := r.compressor.Compress(mem.NewWriter(&out, mem.DefaultBufferPool()))
	for i := 0; i < len(data) && err == nil; i++ {
		_, err = z.Write(data[i].ReadOnlyData())
	}
	if err == nil {
		err = z.Close()
	}
	if err != nil {
		out.Free()
		return nil, err
	}
	return out, nil
}
