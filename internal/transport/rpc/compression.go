package rpc

import (
	"bytes"
	"encoding/binary"
	"io"
	"math"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
)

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
