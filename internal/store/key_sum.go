package store

import "encoding/binary"

// KeySum stands for a set of rows by their keys, in any order. The zero value is that of none.
type KeySum uint64

// With returns the sum with one more row.
func (s KeySum) With(key []byte) KeySum {
	const odd = 0x9e3779b97f4a7c15
	h := uint64(len(key))
	for ; len(key) >= 8; key = key[8:] {
		h = (h ^ binary.BigEndian.Uint64(key)) * odd
		h ^= h >> 32
	}
	for _, b := range key {
		h = (h ^ uint64(b)) * odd
	}
	return s + KeySum(h^h>>32)
}

// OpenedKeys returns the sum of the rows that bucket Key had when the file was opened.
func (f *File) OpenedKeys() KeySum { return f.openedKeys }
