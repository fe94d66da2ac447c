package store

import "encoding/binary"

// KeySum is an order-independent checksum of the keys of a set of rows. The zero value represents
// the empty set.
type KeySum uint64

// With returns the sum with key added.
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

// OpenedKeys returns the KeySum of the key bucket at the time the file was opened.
func (f *File) OpenedKeys() KeySum { return f.openedKeys }
