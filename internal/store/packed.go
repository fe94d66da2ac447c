package store

import (
	"errors"
	"fmt"
	"io"
)

// Packed is a bbolt file with the rows of a Copy and nothing else: no free pages, which hold what
// was deleted or replaced. It is valid while the Copy is open, and takes no room on any disk.
type Packed struct {
	copy  *Copy
	omit  func(bucket Bucket, key []byte) bool
	metas []byte // the first pages of the file, which depend on all others
	size  int64
}

// Pack lays out the rows of the image, but for those to omit. The first pages of a file say where
// the last ones are, so it makes all pages once in advance and writes them to pace, which may
// slow it down or end it.
func (c *Copy) Pack(omit func(bucket Bucket, key []byte) bool, pace io.Writer) (*Packed, error) {
	p := &Packed{copy: c, omit: omit}
	pages := &pageStream{to: abortableWriter{pace, c}}
	if err := p.build(pages); err != nil {
		return nil, err
	}
	p.metas, p.size = pages.metas, int64(len(pages.metas))+pages.written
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

// build makes the pages; each time the same.
func (p *Packed) build(pages *pageStream) (err error) {
	defer Catch(&err)
	from, released := p.copy.reader, int64(0)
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
	p.copy.Scan(name, nil, nil, func(key, value []byte) bool {
		switch {
		case value == nil:
			err = formatErrorf("row %x is a bucket", key)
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

// pageStream takes what a fileBuilder writes: it passes the pages on, which come in order, and
// keeps the meta pages, which come last.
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
