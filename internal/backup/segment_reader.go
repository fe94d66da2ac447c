package backup

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/klauspost/compress/zstd"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/bounded"
	"kvd/internal/storage/entries"
)

// SegmentReader reads and decodes segments, one at a time.
type SegmentReader struct {
	from       Archive
	decoder    *zstd.Decoder
	bufferSize int // initial capacity of the decompression buffer, from the largest segment so far
}

// NewSegmentReader returns a reader for the segments in an archive. The caller must close it.
func NewSegmentReader(from Archive) (*SegmentReader, error) {
	decoder, err := zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
		zstd.WithDecoderMaxMemory(maxSegmentBytes))
	return &SegmentReader{from: from, decoder: decoder}, err
}

// Close releases the decompressor.
func (r *SegmentReader) Close() { r.decoder.Close() }

// DecodedSegment is the result of reading a segment.
type DecodedSegment struct {
	Header  Header
	Entries []*raftpb.Entry
	Err     error
}

// Prefetch reads a segment in a new goroutine, which sends the result on the returned channel and
// exits.
func (r *SegmentReader) Prefetch(ctx context.Context, object Object) chan DecodedSegment {
	done := make(chan DecodedSegment, 1)
	go func() {
		header, entries, err := r.Read(ctx, object)
		done <- DecodedSegment{header, entries, err}
	}()
	return done
}

// Read returns the header and the entries of a segment.
func (r *SegmentReader) Read(ctx context.Context, obj Object) (h Header, all []*raftpb.Entry, err error) {
	object, err := r.from.OpenObject(ctx, obj)
	if err != nil {
		return Header{}, nil, err
	}
	defer func() { err = errors.Join(err, object.Close()) }()
	body := &bytes.Buffer{}
	body.Grow(int(min(obj.Size, maxPrealloc)) + bytes.MinRead)
	if _, err := body.ReadFrom(bounded.NewReader(object, maxSegmentBytes)); err != nil {
		return Header{}, nil, err
	}
	all, err = r.decode(obj, body.Bytes())
	return object.Header, all, err
}

// maxSegmentBytes allows for an entry of any size.
const maxSegmentBytes = 2 * bounded.MessageBytes

// maxPrealloc limits allocations that are based on an object's name or size, which are untrusted.
const maxPrealloc = 16 << 20

// decode returns the entries in a segment's body, and checks that their indexes match the segment's
// name. The entries share one buffer.
func (r *SegmentReader) decode(obj Object, body []byte) ([]*raftpb.Entry, error) {
	rest, broken := r.decoder.DecodeAll(body, make([]byte, 0, r.bufferSize))
	r.bufferSize = max(r.bufferSize, min(len(rest)+len(rest)/8, maxPrealloc))
	var slots []entries.Slot
	all := make([]*raftpb.Entry, 0, min(obj.Last-obj.First+1, maxPrealloc/64))
	for index := obj.First; len(rest) > 0; index++ {
		size, n := binary.Uvarint(rest)
		if n <= 0 || size > uint64(len(rest)-n) {
			return nil, &DamagedError{obj, fmt.Sprintf("entry %d cannot be read: %v", index, cmp.Or(broken, errShort))}
		}
		if len(slots) == 0 {
			slots = make([]entries.Slot, 256)
		}
		e, err := slots[0].Parse(rest[n : n+int(size)])
		if err != nil {
			return nil, &DamagedError{obj, fmt.Sprintf("entry %d: %v", index, err)}
		}
		if e.GetIndex() != index {
			return nil, &DamagedError{obj, fmt.Sprintf("found entry %d where entry %d was expected", e.GetIndex(), index)}
		}
		all = append(all, e)
		slots = slots[1:]
		rest = rest[n+int(size):]
	}
	if next := obj.First + uint64(len(all)); broken != nil || next != obj.Last+1 {
		return nil, &DamagedError{obj, fmt.Sprintf("entry %d cannot be read: %v", next, cmp.Or(broken, errShort))}
	}
	return all, nil
}

// errShort indicates that a segment's content ends before its last entry.
var errShort = errors.New("the content is truncated")
