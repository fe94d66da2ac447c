package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"unsafe"

	bolt "go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"kvd/internal/base/prefetch"
)

// fileReader is a read transaction, which keeps its handle open. It implements Reader.
type fileReader struct {
	tx     *bolt.Tx
	handle *handle
	file   *File
	closed bool

	cursor       *bolt.Cursor // reused by Value, because a range read looks up one row for each key
	cursorBucket Bucket

	recent          rowGroup // the rows read since the last call of readAhead
	readAheadOffset int      // offset of the last read-ahead request
	isPrefetching   bool     // the caller uses Prefetch, which replaces the read-ahead
}

// newReader opens a reader of the current state.
func (f *File) newReader() (*fileReader, error) {
	h, err := f.acquire()
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", f.path, err)
	}
	tx, err := h.db.Begin(false)
	if err != nil {
		_ = h.release()
		return nil, fmt.Errorf("read %s: %w", f.path, err)
	}
	return &fileReader{tx: tx, handle: h, file: f}, nil
}

// Read returns a Reader of the current state. While it is open, the file grows instead of
// reusing the pages that the Reader sees.
func (f *File) Read() (Reader, error) {
	r, err := f.newReader()
	if err != nil {
		return nil, err
	}
	return r, nil
}

// Buckets returns the names of all buckets in the file, in order.
func (f *File) Buckets() (all []Bucket, err error) {
	r, err := f.newReader()
	if err != nil {
		return nil, err
	}
	defer Catch(&err)
	defer r.Close() //nolint:errcheck // nothing was written
	for _, name := range r.bucketNames() {
		all = append(all, Bucket(name))
	}
	return all, nil
}

// OpenReads returns the number of open Readers and Copies, excluding those on a file that has been
// replaced.
func (f *File) OpenReads() int {
	h, err := f.acquire()
	if err != nil {
		return 0
	}
	defer h.release() //nolint:errcheck // nothing was written through it
	return h.db.Stats().OpenTxN
}

// Value implements Reader.
func (r *fileReader) Value(bucket Bucket, key []byte) []byte {
	defer r.catchCorruption()
	if r.cursor == nil || r.cursorBucket != bucket {
		b := r.tx.Bucket([]byte(bucket))
		if b == nil {
			return nil
		}
		r.cursor = b.Cursor()
		r.cursorBucket = bucket
	}
	found, value := r.cursor.Seek(key)
	if !bytes.Equal(found, key) {
		return nil
	}
	r.willRead(value)
	r.noteRow(found, value)
	return value
}

// Scan implements Reader.
func (r *fileReader) Scan(bucket Bucket, from, to []byte, visit func(key, value []byte) bool) {
	r.scan(bucket, from, to, false, visit)
}

// scan is like Scan. wholeValues means that visit reads all of each value, not only its first fields.
func (r *fileReader) scan(bucket Bucket, from, to []byte, wholeValues bool, visit func(key, value []byte) bool) {
	var ahead [scanAhead]row
	c, key, value := r.seek(bucket, from)
	rows := append(ahead[:0], row{key: key, value: value})
	for key != nil && len(rows) > 0 {
		for _, row := range rows {
			if to != nil && bytes.Compare(row.key, to) >= 0 || !visit(row.key, row.value) {
				return
			}
		}
		rows = r.next(c, ahead[:0:min(2*len(rows), scanAhead)], wholeValues)
	}
}

// scanAhead is the number of rows that a long Scan locates before it visits them. Each row lies in
// different CPU cache lines, so they are prefetched together.
const scanAhead = 32

// seek positions a cursor at the first key >= from. seek and next are separate from Scan so that a
// panic in bbolt is reported as corruption, but a panic in visit is not.
func (r *fileReader) seek(bucket Bucket, from []byte) (c *bolt.Cursor, key, value []byte) {
	defer r.catchCorruption()
	b := r.tx.Bucket([]byte(bucket))
	if b == nil {
		return nil, nil, nil
	}
	c = b.Cursor()
	if len(from) == 0 {
		key, value = c.First()
	} else {
		key, value = c.Seek(from)
	}
	return c, key, value
}

// next fills rows up to its capacity, or to the end of the bucket.
func (r *fileReader) next(c *bolt.Cursor, rows []row, wholeValues bool) []row {
	defer r.catchCorruption()
	for len(rows) < cap(rows) {
		key, value := c.Next()
		if key == nil {
			break
		}
		prefetch.Ends(unsafe.Pointer(unsafe.SliceData(key)), len(key))
		if wholeValues {
			prefetch.Bytes(value)
		} else {
			prefetch.Ends(unsafe.Pointer(unsafe.SliceData(value)), min(len(value), 64)) // covers the value's first fields
		}
		rows = append(rows, row{key: key, value: value})
		r.noteRow(key, value)
	}
	return rows
}

func (r *fileReader) catchCorruption() {
	if p := recover(); p != nil {
		panic(r.file.corruptError(p))
	}
}

// ConsistentIndex implements Reader.
func (r *fileReader) ConsistentIndex() ConsistentIndex { return readConsistentIndex(r.Value) }

// Close implements Reader.
func (r *fileReader) Close() error {
	if r.closed {
		return nil
	}
	r.closed = true
	err := r.tx.Rollback()
	releaseErr := r.handle.release()
	if err == nil {
		err = releaseErr
	}
	return err
}

// Copy is a point-in-time image of the file. Except for Abort, its methods are not safe for
// concurrent use.
type Copy struct {
	reader  *fileReader
	aborted context.Context
	abort   context.CancelFunc
}

// Copy opens an image of the current state. Like a Reader, it keeps pages from being reused
// until it is closed.
func (f *File) Copy() (*Copy, error) {
	r, err := f.newReader()
	if err != nil {
		return nil, err
	}
	c := &Copy{reader: r}
	c.aborted, c.abort = context.WithCancel(context.Background())
	return c, nil
}

// Size returns the exact number of bytes that WriteTo writes.
func (c *Copy) Size() int64 { return c.reader.tx.Size() }

// ConsistentIndex returns the consistent index of the image.
func (c *Copy) ConsistentIndex() ConsistentIndex { return c.reader.ConsistentIndex() }

// Value returns the value of a row in the image, as Reader.Value does.
func (c *Copy) Value(bucket Bucket, key []byte) []byte { return c.reader.Value(bucket, key) }

// Scan visits rows of the image, as Reader.Scan does.
func (c *Copy) Scan(bucket Bucket, from, to []byte, visit func(key, value []byte) bool) {
	c.reader.Scan(bucket, from, to, visit)
}

// WriteTo writes the image, which is a complete bbolt file.
func (c *Copy) WriteTo(w io.Writer) (int64, error) {
	n, err := c.reader.tx.WriteTo(abortableWriter{w, c})
	if err != nil && c.aborted.Err() != nil {
		err = ErrCopyAborted // bbolt does not wrap the error of the writer
	}
	return n, err
}

// Abort makes a running WriteTo return ErrCopyAborted at its next write. Any goroutine may call
// it at any time, also after Close.
func (c *Copy) Abort() { c.abort() }

// AfterAbort calls f on a new goroutine once the Copy is aborted, so that f can interrupt a blocked write.
func (c *Copy) AfterAbort(f func()) { context.AfterFunc(c.aborted, f) }

// abortableWriter writes an image until the Copy is aborted.
type abortableWriter struct {
	to   io.Writer
	copy *Copy
}

// copyBufferBytes is how much is read and written at once.
const copyBufferBytes = 256 << 10

func (w abortableWriter) Write(b []byte) (int, error) {
	if w.copy.aborted.Err() != nil {
		return 0, ErrCopyAborted
	}
	return w.to.Write(b)
}

// ReadFrom implements io.ReaderFrom, because io.Copy would use a small buffer.
func (w abortableWriter) ReadFrom(r io.Reader) (int64, error) {
	return io.CopyBuffer(struct{ io.Writer }{w}, r, make([]byte, copyBufferBytes))
}

// Close releases the image; a second Close does nothing.
func (c *Copy) Close() error { return c.reader.Close() }

// DropCache removes the file's pages from the resident memory of the process. Open makes all of
// them resident when it validates the file. The kernel may keep them in its page cache. DropCache
// does nothing if Options.Mlock is set.
func (f *File) DropCache() error {
	if f.options.Mlock {
		return nil
	}
	r, err := f.newReader() // bbolt does not remap the file while a reader is open
	if err != nil {
		return err
	}
	return errors.Join(r.dropCache(), r.Close())
}

func (r *fileReader) dropCache() error {
	if r.file.options.Mlock {
		return nil
	}
	info := r.handle.db.Info()
	_, _, errno := unix.Syscall(unix.SYS_MADVISE, info.Data, uintptr(r.tx.Size()), unix.MADV_DONTNEED)
	if errno != 0 {
		return fmt.Errorf("drop cached pages of %s: %w", r.file.path, errno)
	}
	return nil
}
