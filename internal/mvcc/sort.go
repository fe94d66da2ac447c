package mvcc

import (
	"encoding/binary"
	"slices"
	"strings"
)

// rowSorter sorts rows that are in the order of revisions.
type rowSorter struct {
	rows  []row
	items []sortItem
}

// sortItem represents a row while the rows are sorted. It is small, and has no pointer that
// the garbage collector would have to follow.
type sortItem struct {
	prefix uint64 // the eight bytes of the key that are compared now
	row    uint32
	left   uint8 // length of the key from these bytes on, at most 9
}

// sortedByKey returns the rows in key order. Rows with the same key stay in the order of
// revisions.
func (c *rowSorter) sortedByKey() []sortItem {
	items := c.items[:0]
	for i := range c.rows {
		items = append(items, sortItem{row: uint32(i)})
	}
	c.items = items
	c.sort(items, 0)
	return items
}

// sort sorts rows whose keys have the first depth bytes in common. It compares eight bytes
// at a time, and skips what all keys have in common: keys often have long common prefixes,
// which a plain comparison would read again each time.
func (c *rowSorter) sort(items []sortItem, depth int) {
	if len(items) < 2 {
		return
	}
	depth += c.commonPrefix(items, depth)
	for i := range items {
		items[i].setPrefix(c.rows[items[i].row].key[depth:])
	}
	slices.SortFunc(items, sortItem.compare)
	for len(items) > 0 {
		same := 1
		for same < len(items) && items[same].samePrefix(items[0]) {
			same++
		}
		if items[0].left > 8 {
			c.sort(items[:same], depth+8)
		}
		items = items[same:]
	}
}

// commonPrefix returns how many bytes after the first depth all keys have in common.
func (c *rowSorter) commonPrefix(items []sortItem, depth int) int {
	first := c.rows[items[0].row].key[depth:]
	for _, p := range items[1:] {
		if key := c.rows[p.row].key[depth:]; !strings.HasPrefix(key, first) {
			first = first[:commonPrefix(first, key)]
		}
	}
	return len(first)
}

// setPrefix sets the bytes to compare; rest is the key from there on.
func (p *sortItem) setPrefix(rest string) {
	p.left = uint8(min(len(rest), 9))
	if len(rest) >= 8 {
		p.prefix = binary.BigEndian.Uint64([]byte(rest[:8]))
		return
	}
	var b [8]byte
	copy(b[:], rest)
	p.prefix = binary.BigEndian.Uint64(b[:])
}

func (p sortItem) compare(o sortItem) int {
	switch {
	case p.prefix < o.prefix:
		return -1
	case p.prefix > o.prefix:
		return 1
	case p.left != o.left:
		return int(p.left) - int(o.left)
	default:
		return int(p.row) - int(o.row)
	}
}

func (p sortItem) samePrefix(o sortItem) bool { return p.prefix == o.prefix && p.left == o.left }
