package mvcc

import (
	"encoding/binary"
	"slices"
	"strings"
)

// rowSorter sorts rows by key. The rows must initially be in revision order.
type rowSorter struct {
	rows  []row
	items []sortItem
}

// sortItem represents a row during sorting. It is small and contains no pointers for the garbage
// collector to scan.
type sortItem struct {
	prefix uint64 // the eight bytes of the key that are currently compared
	row    uint32
	left   uint8 // remaining length of the key, starting at prefix; capped at 9
}

// sortedByKey returns the rows in key order. Rows with equal keys stay in revision order.
func (s *rowSorter) sortedByKey() []sortItem {
	items := s.items[:0]
	for i := range s.rows {
		items = append(items, sortItem{row: uint32(i)})
	}
	s.items = items
	s.sort(items, 0)
	return items
}

// sort sorts rows whose keys share their first depth bytes. It compares eight bytes at a time and
// skips the bytes that all keys have in common. Keys often have long common prefixes, which a plain
// string comparison would reread every time.
func (s *rowSorter) sort(items []sortItem, depth int) {
	if len(items) < 2 {
		return
	}
	depth += s.commonPrefix(items, depth)
	for i := range items {
		items[i].setPrefix(s.rows[items[i].row].key[depth:])
	}
	slices.SortFunc(items, sortItem.compare)
	for len(items) > 0 {
		same := 1
		for same < len(items) && items[same].samePrefix(items[0]) {
			same++
		}
		if items[0].left > 8 {
			s.sort(items[:same], depth+8)
		}
		items = items[same:]
	}
}

// commonPrefix returns the number of bytes that all keys have in common after the first depth
// bytes.
func (s *rowSorter) commonPrefix(items []sortItem, depth int) int {
	first := s.rows[items[0].row].key[depth:]
	for _, p := range items[1:] {
		if key := s.rows[p.row].key[depth:]; !strings.HasPrefix(key, first) {
			first = first[:commonPrefix(first, key)]
		}
	}
	return len(first)
}

// setPrefix loads the next bytes to compare from rest, the remainder of the key.
func (s *sortItem) setPrefix(rest string) {
	s.left = uint8(min(len(rest), 9))
	if len(rest) >= 8 {
		s.prefix = binary.BigEndian.Uint64([]byte(rest[:8]))
		return
	}
	var b [8]byte
	copy(b[:], rest)
	s.prefix = binary.BigEndian.Uint64(b[:])
}

func (s sortItem) compare(o sortItem) int {
	switch {
	case s.prefix < o.prefix:
		return -1
	case s.prefix > o.prefix:
		return 1
	case s.left != o.left:
		return int(s.left) - int(o.left)
	default:
		return int(s.row) - int(o.row)
	}
}

func (s sortItem) samePrefix(o sortItem) bool { return s.prefix == o.prefix && s.left == o.left }
