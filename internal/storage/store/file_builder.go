package store

import (
	"bytes"
	"io"
	"math"
	"os"
)

// fileBuilder writes a bbolt file sequentially from rows that arrive in key order. It writes each
// page once, and keeps only the unfinished pages in memory. The file is valid once finish has
// returned.
type fileBuilder struct {
	file     io.WriterAt
	pageSize int
	next     uint64       // number of the next page
	buf      []byte       // pages before next that have not been written yet
	bufLimit int          // size at which buf is flushed
	onWrite  func() error // called after each write
}

// pageRow is an element of a page. A branch element has a child page, and a leaf element has a
// value.
type pageRow struct {
	flags      uint32
	child      uint64
	key, value []byte
}

func (r *pageRow) size() int { return rowBytes + len(r.key) + len(r.value) }

// newFileBuilder returns a builder that writes to file, which must be empty.
func newFileBuilder(file io.WriterAt, bufLimit int, written func() error) *fileBuilder {
	return &fileBuilder{file: file, pageSize: os.Getpagesize(), next: metaPages, bufLimit: bufLimit, onWrite: written}
}

// addPage adds a page, with as many overflow pages as the rows need.
func (b *fileBuilder) addPage(flags uint16, rows []pageRow) (id uint64, err error) {
	size := headerBytes
	for i := range rows {
		size += rows[i].size()
	}
	pages := max(1, (size+b.pageSize-1)/b.pageSize)
	at := len(b.buf)
	b.buf = append(b.buf, make([]byte, pages*b.pageSize)...)
	id = b.next
	b.next += uint64(pages)
	encodePage(b.buf[at:], id, flags, rows, pages-1)
	if len(b.buf) >= b.bufLimit {
		err = b.flush()
	}
	return id, err
}

// encodePage encodes the rows into page, which must be zeroed.
func encodePage(page []byte, id uint64, flags uint16, rows []pageRow, overflow int) {
	encodePageHeader(page, id, flags, len(rows), overflow)
	data := headerBytes + len(rows)*rowBytes
	for i, e := range rows {
		from := headerBytes + i*rowBytes // bbolt stores positions relative to the element's header
		row := page[from:]
		pos := uint32(data - from)
		if flags == branchPage {
			byteOrder.PutUint32(row, pos)
			byteOrder.PutUint32(row[4:], uint32(len(e.key)))
			byteOrder.PutUint64(row[8:], e.child)
		} else {
			byteOrder.PutUint32(row, e.flags)
			byteOrder.PutUint32(row[4:], pos)
			byteOrder.PutUint32(row[8:], uint32(len(e.key)))
			byteOrder.PutUint32(row[12:], uint32(len(e.value)))
		}
		data += copy(page[data:], e.key)
		data += copy(page[data:], e.value)
	}
}

func encodePageHeader(page []byte, id uint64, flags uint16, rows, overflow int) {
	byteOrder.PutUint64(page, id)
	byteOrder.PutUint16(page[8:], flags)
	byteOrder.PutUint16(page[10:], uint16(rows))
	byteOrder.PutUint32(page[12:], uint32(overflow))
}

func (b *fileBuilder) flush() error {
	if len(b.buf) == 0 {
		return nil
	}
	at := int64(b.next)*int64(b.pageSize) - int64(len(b.buf))
	if _, err := b.file.WriteAt(b.buf, at); err != nil {
		return err
	}
	b.buf = b.buf[:0]
	return b.onWrite()
}

// finish writes the buckets and the meta pages. It also writes an empty freelist, so that
// bbolt does not have to search for free pages when it opens the file.
func (b *fileBuilder) finish(buckets []builtBucket) error {
	t := bucketBuilder{file: b}
	for _, bucket := range buckets {
		if err := t.put(pageRow{flags: bucketRow, key: []byte(bucket.name), value: bucket.value}); err != nil {
			return err
		}
	}
	root, err := t.finish()
	if err != nil {
		return err
	}
	free, err := b.addPage(freelistPage, nil)
	if err != nil {
		return err
	}
	if err := b.flush(); err != nil {
		return err
	}
	metas := make([]byte, metaPages*b.pageSize)
	for tx := range metaPages {
		page := metas[tx*b.pageSize:]
		encodePageHeader(page, uint64(tx), metaPage, 0, 0)
		m := page[headerBytes:][:metaBytes]
		byteOrder.PutUint32(m, magic)
		byteOrder.PutUint32(m[4:], formatVersion)
		byteOrder.PutUint32(m[8:], uint32(b.pageSize))
		byteOrder.PutUint64(m[16:], root)
		sealMeta(m, free, b.next, uint64(tx))
	}
	if _, err := b.file.WriteAt(metas, 0); err != nil {
		return err
	}
	return b.onWrite()
}

// builtBucket is a bucket whose pages have been written.
type builtBucket struct {
	name  string
	value []byte // the bucket's header, followed by its rows if they are inlined
}

// bucketBuilder writes the B+ tree of a bucket. It holds the unfinished page of each level; level 0
// is the leaves.
type bucketBuilder struct {
	file   *fileBuilder
	levels []level
	last   []byte // the most recently added key
}

type level struct {
	rows []pageRow
	size int
	keys []byte // copies of the keys, because their child pages have been written already
}

// put adds a row. It returns a *formatError unless the key is greater than all previous keys. The
// slices must remain valid until the tree is finished.
func (b *bucketBuilder) put(e pageRow) error {
	if b.last != nil && bytes.Compare(e.key, b.last) <= 0 {
		return formatErrorf("key %x comes after %x", e.key, b.last)
	}
	b.last = e.key
	return b.add(0, e)
}

func (b *bucketBuilder) add(height int, e pageRow) error {
	if height == len(b.levels) {
		b.levels = append(b.levels, level{size: headerBytes})
	}
	l := &b.levels[height]
	// Like bbolt, put at least two rows on a page, even if they are large.
	if len(l.rows) >= 2 && (l.size+e.size() > int(keyFill*float64(b.file.pageSize)) || len(l.rows) == maxPageRows) {
		if err := b.close(height); err != nil {
			return err
		}
		l = &b.levels[height]
	}
	if height > 0 {
		at := len(l.keys)
		l.keys = append(l.keys, e.key...)
		e.key = l.keys[at:]
	}
	l.rows = append(l.rows, e)
	l.size += e.size()
	return nil
}

// close writes the page of a level, and adds it to the level above.
func (b *bucketBuilder) close(height int) error {
	id, err := b.write(height)
	if err != nil {
		return err
	}
	if err := b.add(height+1, pageRow{child: id, key: b.levels[height].rows[0].key}); err != nil {
		return err
	}
	l := &b.levels[height]
	clear(l.rows)
	l.rows = l.rows[:0]
	l.keys = l.keys[:0]
	l.size = headerBytes
	return nil
}

func (b *bucketBuilder) write(height int) (id uint64, err error) {
	if height == 0 {
		return b.file.addPage(leafPage, b.levels[0].rows)
	}
	return b.file.addPage(branchPage, b.levels[height].rows)
}

// finish writes the remaining pages and returns the root page.
func (b *bucketBuilder) finish() (root uint64, err error) {
	if len(b.levels) == 0 {
		return b.file.addPage(leafPage, nil)
	}
	// A level exists only if the level below it has more than one page, so the top level ends up
	// with several rows.
	for height := 0; height < len(b.levels)-1; height++ {
		if err := b.close(height); err != nil {
			return 0, err
		}
	}
	return b.write(len(b.levels) - 1)
}

// finishBucket finishes the tree and returns the value of the bucket's row. Like bbolt, it inlines
// the rows in that value if they fill at most a quarter of a page.
func (b *bucketBuilder) finishBucket() (value []byte, err error) {
	if b.file.pageSize/4 < b.size() {
		root, err := b.finish()
		if err != nil {
			return nil, err
		}
		value = make([]byte, bucketBytes)
		byteOrder.PutUint64(value, root)
		return value, nil
	}
	value = make([]byte, bucketBytes+b.size())
	var rows []pageRow
	if len(b.levels) > 0 {
		rows = b.levels[0].rows
	}
	encodePage(value[bucketBytes:], 0, leafPage, rows, 0)
	return value, nil
}

// size returns the size of the tree's only page, or math.MaxInt if the tree has several pages.
func (b *bucketBuilder) size() int {
	switch len(b.levels) {
	case 0:
		return headerBytes
	case 1:
		return b.levels[0].size
	default:
		return math.MaxInt
	}
}
