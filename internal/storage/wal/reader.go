package wal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"path/filepath"

	"kvd/internal/storage/vfs"
)

// readAhead is the number of bytes to read from a segment at once. The buffer grows only for a
// longer record.
const readAhead = 256 << 10

// reader reads and checks the frames of one segment.
type reader struct {
	file       vfs.File
	path       string
	size       int64
	offset     int64  // end of the last intact frame
	crc        uint32 // running CRC of all records up to offset
	crcUnknown bool   // the first record will set crc
	unread     []byte // the part of buffer that starts at offset
	buffer     []byte
}

// newReader returns a reader positioned at the start of a segment. If chain is not nil, it is the
// final CRC of the previous segment, which the first record must repeat.
func newReader(file vfs.File, path string, chain *uint32) (*reader, error) {
	size, err := file.Size()
	if err != nil {
		return nil, fmt.Errorf("size of %s: %w", path, err)
	}
	r := &reader{file: file, path: path, size: size, crcUnknown: chain == nil}
	if chain != nil {
		r.crc = *chain
	}
	return r, nil
}

// badFrame is the error for a frame that cannot be read.
type badFrame struct {
	offset int64
	reason string
	kind   Kind // kind of the record, or 0 if unknown
}

func (bad *badFrame) Error() string { return bad.reason }

// next returns the next record, whose data is valid until the following call. It returns io.EOF at
// the end of the data. For a damaged frame it returns a *badFrame and does not advance.
func (r *reader) next() (record, error) {
	head, err := r.peek(lengthSize)
	if err != nil {
		return record{}, err
	}
	if len(head) < lengthSize {
		if allZero(head) {
			return record{}, io.EOF
		}
		return record{}, r.newBadFrame(0, "the file ends inside a length word")
	}
	word := binary.LittleEndian.Uint64(head)
	if word == 0 {
		return record{}, io.EOF
	}
	size, pad, err := unpackLength(word)
	if err != nil {
		return record{}, r.newBadFrame(0, "%v", err)
	}
	if lengthSize+size+pad > r.size-r.offset {
		return record{}, r.newBadFrame(0, "a record of %d bytes extends past the end of the file at offset %d", size, r.size)
	}
	frame, err := r.peek(lengthSize + int(size+pad))
	if err != nil {
		return record{}, err
	}
	if int64(len(frame)) < lengthSize+size+pad {
		return record{}, fmt.Errorf("read %s: %w: the file was truncated while it was being read", r.path, io.ErrUnexpectedEOF)
	}
	rec, err := parseRecord(frame[lengthSize : lengthSize+size])
	if err != nil {
		return record{}, r.newBadFrame(0, "%v", err)
	}
	if err := r.checkCRC(&rec); err != nil {
		return record{}, err
	}
	rec.offset = r.offset
	r.skip(lengthSize + size + pad)
	return rec, nil
}

// checkCRC verifies a record's CRC against the running CRC.
func (r *reader) checkCRC(rec *record) error {
	if r.offset == 0 && rec.kind != KindCRC {
		return r.newBadFrame(rec.kind, "the segment begins with a record of type %v instead of its CRC", rec.kind)
	}
	if rec.kind == KindCRC {
		if !r.crcUnknown && rec.crc != r.crc {
			return r.newBadFrame(rec.kind, "the segment continues from CRC %08x, but the previous segment ends with %08x: "+
				"records are missing, or the segment belongs to another WAL", rec.crc, r.crc)
		}
		r.crc = rec.crc
		r.crcUnknown = false
		return nil
	}
	sum := crc32.Update(r.crc, castagnoli, rec.data)
	if sum != rec.crc {
		return r.newBadFrame(rec.kind, "CRC mismatch in %v record: stored %08x, computed %08x", rec.kind, rec.crc, sum)
	}
	r.crc = sum
	r.crcUnknown = false
	return nil
}

func (r *reader) newBadFrame(kind Kind, format string, args ...any) *badFrame {
	return &badFrame{offset: r.offset, kind: kind, reason: fmt.Sprintf(format, args...)}
}

func (r *reader) corrupt(bad *badFrame) error { return corrupt(r.path, bad.offset, "%s", bad.reason) }

// peek returns the next n bytes without consuming them. It returns fewer only at the end of the
// file.
func (r *reader) peek(n int) ([]byte, error) {
	if len(r.unread) >= n {
		return r.unread[:n], nil
	}
	if want := max(n, int(min(readAhead, r.size))); cap(r.buffer) < want {
		r.buffer = make([]byte, want)
	}
	ahead := r.buffer[:cap(r.buffer)]
	got, err := r.file.ReadAt(ahead, r.offset)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("read %s at %d: %w", filepath.Base(r.path), r.offset, err)
	}
	r.unread = ahead[:got]
	return r.unread[:min(n, got)], nil
}

func (r *reader) skip(n int64) {
	r.unread = r.unread[n:]
	r.offset += n
}

// findGarbage returns the offset of the first nonzero byte after the data, or -1. It skips space
// that was allocated but never written, which is most of a segment, because the file system knows
// that such space reads as zeros.
func (r *reader) findGarbage() (int64, error) {
	var written [][2]int64 // collected before any read, because pages that the kernel reads ahead count as data
	for at := r.offset; at < r.size; {
		from, to, err := r.file.NextData(at)
		if err != nil {
			return 0, fmt.Errorf("find data in %s from offset %d: %w", filepath.Base(r.path), at, err)
		}
		if from >= to {
			break
		}
		written = append(written, [2]int64{from, to})
		at = to
	}
	chunk := make([]byte, min(readAhead, max(r.size-r.offset, 1)))
	for _, part := range written {
		for at := part[0]; at < part[1]; {
			n, err := r.file.ReadAt(chunk[:min(int64(len(chunk)), part[1]-at)], at)
			if err != nil && !errors.Is(err, io.EOF) {
				return 0, fmt.Errorf("read %s at %d: %w", filepath.Base(r.path), at, err)
			}
			if i := firstNonzero(chunk[:n]); i >= 0 {
				return at + int64(i), nil
			}
			if n == 0 {
				break
			}
			at += int64(n)
		}
	}
	return -1, nil
}

// readRest returns everything after the last intact frame. That can be a whole segment, so it is
// used only for damaged segments.
func (r *reader) readRest() ([]byte, error) {
	b := make([]byte, r.size-r.offset)
	n, err := r.file.ReadAt(b, r.offset)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("read %s at %d: %w", filepath.Base(r.path), r.offset, err)
	}
	return b[:n], nil
}

var zeros [sectorSize]byte

func allZero(b []byte) bool { return firstNonzero(b) < 0 }

// firstNonzero returns the position of the first byte that is not zero, or -1 if there is none.
func firstNonzero(b []byte) int {
	for at := 0; at < len(b); at += sectorSize {
		part := b[at:min(at+sectorSize, len(b))]
		if bytes.Equal(part, zeros[:len(part)]) {
			continue
		}
		for i, c := range part {
			if c != 0 {
				return at + i
			}
		}
	}
	return -1
}
