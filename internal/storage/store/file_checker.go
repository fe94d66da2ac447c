package store

import (
	"bytes"
	"context"
	"fmt"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"

	"kvd/internal/base/prefetch"
)

const releaseEvery = 16 << 10 // number of pages to read before releasing their memory

// formatError describes a violation of the bbolt file format.
type formatError struct {
	reason       string
	unrecognized bool // see CorruptError.Unrecognized
}

func (e *formatError) Error() string { return e.reason }

func formatErrorf(format string, args ...any) error {
	return &formatError{reason: fmt.Sprintf(format, args...)}
}

// fileChecker validates all pages of a file without using bbolt. It treats the contents as
// untrusted.
type fileChecker struct {
	workers    int // number of goroutines that read pages; 0 means 1
	ctx        context.Context
	data       []byte // the file, at least up to highWater
	metaOffset int    // offset of the meta page that pageSize, root and the following fields come from
	mapped     bool   // data is a memory mapping of the file
	pageSize   int
	root       uint64
	highWater  uint64 // all pages in use have lower numbers
	freelistID uint64 // page of the freelist, or noFreelist
	tx         uint64

	freelistDamage error // why the freelist cannot be used; set by checkAll

	seen  []uint64      // bitmap of the pages that were read; shared by the workers
	pages *atomic.Int64 // number of pages read; shared by the workers

	keys   *atomic.Uint64 // KeySum of the key bucket; shared by the workers
	inKeys bool           // the current page belongs to the key bucket
}

// newFileChecker reads the meta pages, and uses the newer one.
func newFileChecker(ctx context.Context, data []byte) (*fileChecker, error) {
	first, ok := parseMeta(data, 0)
	if !ok {
		// The first meta page is damaged. The second is at an offset of one page size.
		for size := 1 << 10; size <= 16<<20; size <<= 1 {
			if checker, ok := parseMeta(data, size); ok && checker.pageSize == size {
				first = checker
				break
			}
		}
		if first == nil {
			return nil, &formatError{reason: "both meta pages are invalid, or this is not a bbolt file", unrecognized: true}
		}
	}
	newest := first
	if second, ok := parseMeta(data, first.pageSize); ok && second.tx > first.tx {
		newest = second
	}
	newest.ctx = ctx
	return newest, nil
}

func parseMeta(data []byte, at int) (*fileChecker, bool) {
	if at+headerBytes+metaBytes > len(data) {
		return nil, false
	}
	m := data[at+headerBytes:][:metaBytes]
	if byteOrder.Uint32(m) != magic || byteOrder.Uint32(m[4:]) != formatVersion || byteOrder.Uint64(m[56:]) != metaChecksum(m) {
		return nil, false
	}
	checker := &fileChecker{
		data:       data,
		metaOffset: at,
		pageSize:   int(byteOrder.Uint32(m[8:])),
		root:       byteOrder.Uint64(m[16:]),
		freelistID: byteOrder.Uint64(m[32:]),
		highWater:  byteOrder.Uint64(m[40:]),
		tx:         byteOrder.Uint64(m[48:]),
	}
	return checker, checker.pageSize >= 1<<10
}

// checkAll reads the tree of buckets and the freelist. A freelist that is damaged in itself is not
// an error, because it can be rebuilt from the tree.
func (c *fileChecker) checkAll() error {
	if need := c.highWater * uint64(c.pageSize); need > uint64(len(c.data)) {
		return formatErrorf("the file is truncated: it has %d of %d bytes", len(c.data), need)
	}
	c.seen = make([]uint64, c.highWater/64+1)
	c.pages = new(atomic.Int64)
	c.keys = new(atomic.Uint64)
	if err := c.tree(c.root, bounds{}, 0); err != nil {
		return err
	}
	if c.freelistID == noFreelist {
		return nil
	}
	return c.checkFreelist()
}

// bounds restricts the keys of a page to [from, to). A nil bound means unbounded.
type bounds struct{ from, to []byte }

// tree checks a page and all pages below it.
func (c *fileChecker) tree(id uint64, in bounds, depth int) error {
	if depth > maxDepth {
		return formatErrorf("page %d: the tree is deeper than %d", id, maxDepth)
	}
	page, err := c.page(id)
	if err != nil {
		return err
	}
	switch flags := pageFlags(page); flags {
	case branchPage:
		return c.branch(id, page, in, depth)
	case leafPage:
		return c.leaf(id, page, in, depth)
	default:
		return formatErrorf("page %d: neither branch nor leaf (flags %#x)", id, flags)
	}
}

// page returns a page with its overflow pages, and marks them as seen.
func (c *fileChecker) page(id uint64) ([]byte, error) {
	if read := c.pages.Add(1); read%1024 == 0 {
		if err := c.pause(read); err != nil {
			return nil, err
		}
	}
	if id < metaPages || id >= c.highWater {
		return nil, formatErrorf("reference to page %d is out of range (the file has %d pages)", id, c.highWater)
	}
	at := id * uint64(c.pageSize)
	head := c.data[at:][:headerBytes]
	if self := byteOrder.Uint64(head); self != id {
		return nil, formatErrorf("page %d at offset %d has page number %d in its header", id, at, self)
	}
	last := id + uint64(overflowPages(head))
	if last >= c.highWater {
		return nil, formatErrorf("page %d at offset %d overflows to page %d, but the file has %d pages", id, at, last, c.highWater)
	}
	for i := id; i <= last; i++ {
		if !c.markSeen(i) {
			return nil, formatErrorf("page %d is referenced twice", i)
		}
	}
	return c.data[at : (last+1)*uint64(c.pageSize)], nil
}

// pause releases the memory of the pages that have been read, so that checking a large file needs
// little memory. It returns an error if the context was canceled.
func (c *fileChecker) pause(read int64) error {
	if c.mapped && read%releaseEvery == 0 {
		if err := unix.Madvise(c.data, unix.MADV_DONTNEED); err != nil {
			return fmt.Errorf("madvise: %w", err)
		}
	}
	return c.ctx.Err()
}

func (c *fileChecker) isSeen(id uint64) bool {
	return id < c.highWater && c.seen[id/64]>>(id%64)&1 == 1
}

// markSeen marks a page as seen. It returns false if the page was already marked.
func (c *fileChecker) markSeen(id uint64) bool {
	bit := uint64(1) << (id % 64)
	return atomic.OrUint64(&c.seen[id/64], bit)&bit == 0
}

func (c *fileChecker) branch(id uint64, page []byte, in bounds, depth int) error {
	rows := rowCount(page)
	if rows == 0 {
		return formatErrorf("page %d: branch has no children", id)
	}
	var before []byte
	for i := range rows {
		row, err := rowAt(id, page, i)
		if err != nil {
			return err
		}
		key, ok := sliceWithin(row, 0, byteOrder.Uint32(row), byteOrder.Uint32(row[4:]), 0)
		if !ok {
			return formatErrorf("page %d: the key of row %d lies outside the page", id, i)
		}
		if err := in.check(id, i, before, key); err != nil {
			return err
		}
		before = key
	}
	return c.eachChild(rows, func(c *fileChecker, i int) error {
		child, from := branchRow(page, i)
		to := in.to
		if i+1 < rows {
			var next uint64
			next, to = branchRow(page, i+1)
			c.prefetchPage(next)
		}
		return c.tree(child, bounds{from, to}, depth+1)
	})
}

// branchRow decodes an element of a branch page that has already been validated.
func branchRow(page []byte, i int) (child uint64, key []byte) {
	row := page[headerBytes+i*rowBytes:]
	at := byteOrder.Uint32(row)
	return byteOrder.Uint64(row[8:]), row[at : at+byteOrder.Uint32(row[4:])]
}

// minParallel is the minimum number of children that are checked in parallel.
const minParallel = 32

// eachChild runs the callback for each of the n children, in parallel if there are enough children
// and several workers. If several calls fail, it returns the error of the lowest-numbered worker.
func (c *fileChecker) eachChild(n int, do func(c *fileChecker, child int) error) error {
	if c.workers <= 1 || n < minParallel {
		for i := range n {
			if err := do(c, i); err != nil {
				return err
			}
		}
		return nil
	}
	errs := make([]error, c.workers)
	panics := make([]any, c.workers)
	var wg sync.WaitGroup
	for k := range c.workers {
		wg.Go(func() {
			defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // this setting is per goroutine
			defer func() { panics[k] = recover() }()
			worker := *c
			worker.workers = 1
			for i := n * k / c.workers; i < n*(k+1)/c.workers && errs[k] == nil; i++ {
				errs[k] = do(&worker, i)
			}
		})
	}
	wg.Wait()
	for k := range errs {
		if panics[k] != nil {
			panic(panics[k]) // a page could not be read from disk; withMapping recovers
		}
		if errs[k] != nil {
			return errs[k]
		}
	}
	return nil
}

func (c *fileChecker) leaf(id uint64, page []byte, in bounds, depth int) error {
	prefetchKeys(page)
	var before []byte
	var sum KeySum
	for i := range rowCount(page) {
		row, err := rowAt(id, page, i)
		if err != nil {
			return err
		}
		flags := byteOrder.Uint32(row)
		pos := byteOrder.Uint32(row[4:])
		keyLen := byteOrder.Uint32(row[8:])
		valueLen := byteOrder.Uint32(row[12:])
		key, ok := sliceWithin(row, 0, pos, keyLen, valueLen)
		if !ok {
			return formatErrorf("page %d: row %d lies outside the page", id, i)
		}
		if err := in.check(id, i, before, key); err != nil {
			return err
		}
		before = key
		if flags&bucketRow == 0 {
			sum = sum.With(key)
			continue
		}
		value, _ := sliceWithin(row, keyLen, pos, valueLen, 0)
		inner := *c
		inner.inKeys = Bucket(key) == Key
		if err := inner.bucket(id, value, depth); err != nil {
			return err
		}
	}
	if c.inKeys {
		c.keys.Add(uint64(sum))
	}
	return nil
}

// prefetchKeys prefetches the keys of a leaf. The leaf has not been validated yet.
func prefetchKeys(page []byte) {
	end := min(headerBytes+rowCount(page)*rowBytes, len(page))
	for at := headerBytes; at+rowBytes <= end; at += rowBytes {
		if key := uint64(at) + uint64(byteOrder.Uint32(page[at+4:])); key < uint64(len(page)) {
			prefetch.Ends(unsafe.Pointer(&page[key]), int(min(uint64(byteOrder.Uint32(page[at+8:])), uint64(len(page))-key)))
		}
	}
}

// prefetchPage prefetches the header of a page. The page number has not been validated yet.
func (c *fileChecker) prefetchPage(id uint64) {
	if id < c.highWater {
		prefetch.Value(&c.data[id*uint64(c.pageSize)])
	}
}

// bucket validates a bucket. Its rows are either on their own pages or inlined in value after the
// header.
func (c *fileChecker) bucket(id uint64, value []byte, depth int) error {
	if len(value) < bucketBytes {
		return formatErrorf("page %d: bucket header has only %d bytes", id, len(value))
	}
	if root := byteOrder.Uint64(value); root != 0 {
		return c.tree(root, bounds{}, depth+1)
	}
	page := value[bucketBytes:]
	if len(page) < headerBytes || pageFlags(page) != leafPage || depth > maxDepth {
		return formatErrorf("page %d: inline bucket has no valid leaf page", id)
	}
	return c.leaf(id, page, bounds{}, depth+1)
}

// rowAt returns the page starting at the header of element i, because an element's positions are
// relative to its header.
func rowAt(id uint64, page []byte, i int) ([]byte, error) {
	at := headerBytes + i*rowBytes
	if at+rowBytes > len(page) {
		return nil, formatErrorf("page %d: the row count exceeds the page's capacity", id)
	}
	return page[at:], nil
}

// sliceWithin returns b[pos+skip : pos+skip+n]. It returns false if pos+skip+n+more exceeds len(b).
func sliceWithin(b []byte, skip, pos, n, more uint32) ([]byte, bool) {
	from := uint64(pos) + uint64(skip)
	if from+uint64(n)+uint64(more) > uint64(len(b)) {
		return nil, false
	}
	return b[from : from+uint64(n)], true
}

// check returns an error if key, which is row i of a page, is out of bounds or does not sort after
// the preceding key.
func (b bounds) check(id uint64, i int, before, key []byte) error {
	unsorted := i > 0 && bytes.Compare(before, key) >= 0
	tooLow := i == 0 && b.from != nil && bytes.Compare(key, b.from) < 0
	tooHigh := b.to != nil && bytes.Compare(key, b.to) >= 0
	if unsorted || tooLow || tooHigh {
		return formatErrorf("page %d: row %d (key %x) is out of order", id, i, key)
	}
	return nil
}
