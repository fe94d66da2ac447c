package store

import (
	"errors"
	"fmt"
	"math/bits"
	"os"

	"golang.org/x/sys/unix"

	"kvd/internal/base/threshold"
)

// freelistMinBytes is the minimum file size at which Close and Open write the freelist, which
// ordinary commits omit. Without a freelist, bbolt scans all pages on one core when it opens a file.
const freelistMinBytes = threshold.FreelistFrom

// checkFreelist checks the list of free pages after the tree has been read. It records a malformed
// list in freelistDamage. If a well-formed list contradicts the tree, it returns an error, because
// the tree may be at fault: a reference to a freed page leads to outdated rows that look valid.
func (c *fileChecker) checkFreelist() error {
	if c.isSeen(c.freelistID) {
		return formatErrorf("page %d is referenced twice", c.freelistID)
	}
	free, err := c.readFreelist()
	if _, malformed := errors.AsType[*formatError](err); malformed {
		c.freelistDamage = err
		return nil
	}
	if err != nil {
		return err
	}
	for _, id := range free {
		if !c.markSeen(id) {
			return formatErrorf("page %d is listed as free, but is in use", id)
		}
	}
	return nil
}

// readFreelist returns the numbers of the free pages, which bbolt writes in ascending order.
func (c *fileChecker) readFreelist() ([]uint64, error) {
	page, err := c.page(c.freelistID)
	if err != nil {
		return nil, err
	}
	if flags := byteOrder.Uint16(page[8:]); flags != freelistPage {
		return nil, formatErrorf("page %d: expected a freelist page (flags %#x)", c.freelistID, flags)
	}
	ids := page[headerBytes:]
	n := uint64(byteOrder.Uint16(page[10:]))
	if n == longFreelist && len(ids) >= 8 {
		n = byteOrder.Uint64(ids)
		ids = ids[8:]
	}
	if n > uint64(len(ids)/8) {
		return nil, formatErrorf("page %d: a freelist of %d pages does not fit in the page", c.freelistID, n)
	}
	free := make([]uint64, n)
	for i := range free {
		id := byteOrder.Uint64(ids[8*i:])
		if id < metaPages || id >= c.highWater {
			return nil, formatErrorf("page %d: free page %d is out of range (the file has %d pages)", c.freelistID, id, c.highWater)
		}
		if i > 0 && id <= free[i-1] {
			return nil, formatErrorf("page %d: free page %d is out of order", c.freelistID, id)
		}
		free[i] = id
	}
	return free, nil
}

// FreelistDamage returns what was wrong with the freelist when the file was opened, or nil. The rows
// are not affected. Open has rebuilt the list, unless the file is read-only.
func (f *File) FreelistDamage() error { return f.freelistDamage }

// discardFreelist commits a meta page without the damaged freelist, so that bbolt rebuilds the list
// from the tree. Unlike writing a new list, this needs no disk space.
func (f *File) discardFreelist(file *os.File, newest newestMeta) error {
	if err := writeAndSync(file, newest.freelist.meta, newest.freelist.metaOffset); err != nil {
		return fmt.Errorf("%s: discard the damaged freelist: %w", f.path, err)
	}
	if f.options.Logger != nil {
		f.options.Logger.Warn("rebuilding the database's damaged freelist; no data is affected, but check the disk",
			"path", f.path, "damage", newest.freelistDamage)
	}
	return nil
}

// freelistCommit is a commit that adds or discards a freelist and changes no row. The zero value
// means that no such commit is needed.
type freelistCommit struct {
	pages, meta             []byte
	pagesOffset, metaOffset int64
}

// planFreelist returns a commit that discards a damaged freelist, or that adds a freelist of all
// pages that checkAll has not visited. The freelist goes after the last page in use.
func (c *fileChecker) planFreelist() freelistCommit {
	if c.freelistDamage != nil {
		return c.planMeta(noFreelist, c.highWater)
	}
	pageSize := uint64(c.pageSize)
	if c.freelistID != noFreelist || c.highWater*pageSize < freelistMinBytes {
		return freelistCommit{}
	}
	pages := encodeFreelist(c.highWater, c.unseenPages(), c.pageSize)
	commit := c.planMeta(c.highWater, c.highWater+uint64(len(pages))/pageSize)
	commit.pages = pages
	commit.pagesOffset = int64(c.highWater * pageSize)
	return commit
}

// planMeta returns a commit of a meta page with the same tree. It replaces the older of the two meta
// pages, so an incomplete write leaves the newest commit intact.
func (c *fileChecker) planMeta(freelistID, highWater uint64) freelistCommit {
	pageSize := uint64(c.pageSize)
	slot := 1 - uint64(c.metaOffset)/pageSize
	tx := c.tx + 1
	if tx%metaPages != slot { // bbolt derives the slot from the transaction ID, but a copy of a file need not follow that rule.
		tx++
	}
	meta := make([]byte, c.pageSize)
	encodePageHeader(meta, slot, metaPage, 0, 0)
	copy(meta[headerBytes:], c.data[c.metaOffset+headerBytes:][:metaBytes])
	sealMeta(meta[headerBytes:], freelistID, highWater, tx)
	return freelistCommit{meta: meta, metaOffset: int64(slot * pageSize)}
}

// unseenPages returns the numbers of the free pages in ascending order.
func (c *fileChecker) unseenPages() (ids []uint64) {
	for i, seen := range c.seen {
		for free := ^seen; free != 0; free &= free - 1 {
			if id := uint64(i*64 + bits.TrailingZeros64(free)); id >= metaPages && id < c.highWater {
				ids = append(ids, id)
			}
		}
	}
	return ids
}

// encodeFreelist returns the whole pages, starting at page number id, that list the free pages.
func encodeFreelist(id uint64, free []uint64, pageSize int) []byte {
	pages := make([]byte, headerBytes, headerBytes+8*(len(free)+1)+pageSize)
	if len(free) >= longFreelist {
		pages = byteOrder.AppendUint64(pages, uint64(len(free)))
	}
	for _, page := range free {
		pages = byteOrder.AppendUint64(pages, page)
	}
	overflow := (len(pages) - 1) / pageSize
	encodePageHeader(pages, id, freelistPage, min(len(free), longFreelist), overflow)
	return pages[:(overflow+1)*pageSize]
}

// write makes the commit durable. The file's newest commit must already be durable. A full disk is
// not an error, because the file is valid without a freelist.
func (c freelistCommit) write(file *os.File) error {
	if c.meta == nil {
		return nil
	}
	threshold.Crossed(threshold.RebuiltFreelist)
	err := writeAndSync(file, c.pages, c.pagesOffset)
	if err == nil {
		err = writeAndSync(file, c.meta, c.metaOffset)
	}
	if errors.Is(err, errNoSpace) {
		return nil
	}
	return err
}

// errNoSpace means that a write failed for lack of space. It is not returned for a failed sync.
var errNoSpace = errors.New("no room for the write")

func writeAndSync(file *os.File, data []byte, offset int64) error {
	_, err := file.WriteAt(data, offset)
	if errors.Is(err, unix.ENOSPC) || errors.Is(err, unix.EDQUOT) || errors.Is(err, unix.EFBIG) {
		return errNoSpace
	}
	if err != nil {
		return err
	}
	return file.Sync()
}
