package store

import (
	"errors"
	"fmt"
	"io"
)

// Packed is a bbolt file that contains only the rows of a Copy. It has no free pages, which could
// still hold deleted or overwritten data. It is generated on the fly, uses no disk space, and is
// valid while the Copy is open.
type Packed struct {
	copy  *Copy
	omit  func(bucket Bucket, key []byte) bool
	metas []byte // the meta pages, which come first but depend on all other pages
	size  int64
}

// Pack lays out the rows of the image, except those for which omit returns true. The meta pages at
// the start of the file depend on all later pages, so Pack makes a dry run that generates every
// page. It writes those pages to the given writer, which can throttle or abort the run.
func (c *Copy) Pack(omit func(bucket Bucket, key []byte) bool, pace io.Writer) (*Packed, error) {
	p := &Packed{copy: c, omit: omit}
	pages := &pageStream{to: abortableWriter{pace, c}}
	if err := p.build(pages); err != nil {
		return nil, err
	}
	p.metas = pages.metas
	p.size = int64(len(pages.metas)) + pages.written
	return p, nil
}

// Size returns the exact number of bytes that WriteTo writes.
func (p *Packed) Size() int64 { return p.size }

// WriteTo writes the file. After Copy.Abort it returns ErrCopyAborted.
func (p *Packed) WriteTo(w io.Writer) (int64, error) {
	w = abortableWriter{w, p.copy}
	n, err := w.Write(p.metas)
	if err != nil {
		return int64(n), err
	}
	pages := &pageStream{to: w}
	err = p.build(pages)
	return int64(n) + pages.written, err
}

// build generates the pages. Every call produces the same output.
func (p *Packed) build(pages *pageStream) (err error) {
	defer Catch(&err)
	from := p.copy.reader
	released := int64(0)
	b := newFileBuilder(pages, writeBytes, func() error {
		if pages.written-released < releaseEvery*1024 {
			return nil
		}
		released = pages.written
		return from.dropCache()
	})
	var all []builtBucket
	for _, name := range from.bucketNames() {
		value, err := p.buildBucket(b, Bucket(name))
		if f, ok := errors.AsType[*formatError](err); ok {
			return &CorruptError{File: from.file.path, Reason: fmt.Sprintf("bucket %s: %s", name, f)}
		}
		if err != nil {
			return err
		}
		all = append(all, builtBucket{name, value})
	}
	return b.finish(all)
}

func (p *Packed) buildBucket(b *fileBuilder, name Bucket) (value []byte, err error) {
	t := bucketBuilder{file: b}
	p.copy.reader.scanWhole(name, func(key, value []byte) bool {
		switch {
		case value == nil:
			err = formatErrorf("row %x is a nested bucket", key)
		case !p.omit(name, key):
			err = t.put(pageRow{key: key, value: value})
		}
		return err == nil
	})
	if err != nil {
		return nil, err
	}
	return t.finishBucket()
}

// pageStream adapts a fileBuilder to a stream. It forwards the data pages, which arrive in order,
// and retains the meta pages, which arrive last.
type pageStream struct {
	to      io.Writer
	written int64
	metas   []byte
}

func (s *pageStream) WriteAt(b []byte, offset int64) (int, error) {
	if offset == 0 {
		s.metas = append([]byte(nil), b...)
		return len(b), nil
	}
	n, err := s.to.Write(b)
	s.written += int64(n)
	return n, err
}
