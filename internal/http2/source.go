package http2

import (
	"sync/atomic"

	"google.golang.org/grpc/mem"
)

// Source makes long data part by part, in the buffer that is written. So the data never lie in memory
// as a whole, and each part is in the processor's cache when the kernel takes it. Its methods may be called
// while a connection is locked.
type Source interface {
	// AppendNext appends the next n bytes. There are so many.
	AppendNext(b []byte, n int) []byte
	// Close is the last call, whether or not all bytes were taken.
	Close()
}

// BufferOf returns a buffer of the size bytes that a source makes, for one Answer. It serves as any other buffer
// does, but who asks for its bytes has all of them made at once.
func BufferOf(s Source, size int) mem.Buffer {
	b := &sourceBuffer{source: s, size: size}
	b.refs.Store(1)
	return b
}

// sourceBuffer is what BufferOf returns.
type sourceBuffer struct {
	mem.Buffer // all bytes; nil until first used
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

// appendPart appends n bytes of a buffer from offset on. The parts of a buffer are taken in their order.
func appendPart(to []byte, from mem.Buffer, offset, n int) []byte {
	if b, ok := from.(*sourceBuffer); ok && b.Buffer == nil {
		return b.source.AppendNext(to, n)
	}
	return append(to, from.ReadOnlyData()[offset:offset+n]...)
}
