package http2

import (
	"sync/atomic"

	"google.golang.org/grpc/mem"
)

// Source generates a long message incrementally, directly into the write buffer. The message is
// never in memory as a whole, and each part is still in the CPU cache when the kernel copies it.
// The methods may be called with a connection's lock held.
type Source interface {
	// AppendNext appends the next n bytes to b. The caller never asks for more bytes than remain.
	AppendNext(b []byte, n int) []byte
	// Close is called last, whether or not all bytes were consumed.
	Close()
}

// BufferOf returns a buffer for the size bytes that s generates. Use it in one Response only. It
// behaves like any other buffer, but accessing its bytes directly generates all of them at once.
func BufferOf(s Source, size int) mem.Buffer {
	b := &sourceBuffer{source: s, size: size}
	b.refs.Store(1)
	return b
}

// sourceBuffer is the mem.Buffer that BufferOf returns.
type sourceBuffer struct {
	mem.Buffer // the complete data; nil until it is needed
	source     Source
	size       int
	refs       atomic.Int32
}

func (b *sourceBuffer) whole() mem.Buffer {
	if b.Buffer == nil {
		b.Buffer = mem.SliceBuffer(b.source.AppendNext(make([]byte, 0, b.size), b.size))
	}
	return b.Buffer
}

func (b *sourceBuffer) Len() int                        { return b.size }
func (b *sourceBuffer) ReadOnlyData() []byte            { return b.whole().ReadOnlyData() }
func (b *sourceBuffer) Slice(start, end int) mem.Buffer { return b.whole().Slice(start, end) }
func (b *sourceBuffer) Ref()                            { b.refs.Add(1) }

func (b *sourceBuffer) Free() {
	if b.refs.Add(-1) == 0 {
		b.source.Close()
	}
}

// appendPart appends n bytes of a buffer, starting at offset. The parts of a buffer must be
// appended in order.
func appendPart(to []byte, from mem.Buffer, offset, n int) []byte {
	if b, ok := from.(*sourceBuffer); ok && b.Buffer == nil {
		return b.source.AppendNext(to, n)
	}
	return append(to, from.ReadOnlyData()[offset:offset+n]...)
}
