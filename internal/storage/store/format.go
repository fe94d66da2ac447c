package store

import (
	"encoding/binary"
	"hash/fnv"
	"math"
)

// Constants of the bbolt file format. All numbers are in the machine's native byte order.
const (
	magic         = 0xED0CDAED
	formatVersion = 2
	headerBytes   = 16 // page header: id u64, flags u16, count u16, overflow u32
	metaBytes     = 64 // magic, version, page size, flags u32; root, sequence, freelist, high, tx, checksum u64
	rowBytes      = 16 // branch element: pos, ksize u32, page u64; leaf element: flags, pos, ksize, vsize u32
	bucketBytes   = 16 // root, sequence u64

	metaPages    = 2
	maxPageRows  = 0xFFFE
	longFreelist = 0xFFFF // as the count of a freelist page: the real count precedes the page numbers

	branchPage   = 0x01
	leafPage     = 0x02
	metaPage     = 0x04
	freelistPage = 0x10
	bucketRow    = 0x01

	noFreelist = ^uint64(0)
	maxDepth   = 64 // no disk could hold a deeper tree
)

var byteOrder = binary.NativeEndian

// These functions decode the header of a page.
func pageFlags(page []byte) uint16     { return byteOrder.Uint16(page[8:]) }
func rowCount(page []byte) int         { return int(byteOrder.Uint16(page[10:])) }
func overflowPages(page []byte) uint32 { return byteOrder.Uint32(page[12:]) }

// sealMeta sets the last four fields of the meta record m.
func sealMeta(m []byte, freelist, highWater, tx uint64) {
	byteOrder.PutUint64(m[32:], freelist)
	byteOrder.PutUint64(m[40:], highWater)
	byteOrder.PutUint64(m[48:], tx)
	byteOrder.PutUint64(m[56:], metaChecksum(m))
}

func metaChecksum(m []byte) uint64 {
	sum := fnv.New64a()
	sum.Write(m[:56])
	return sum.Sum64()
}

// ImageHeadBytes is the number of leading bytes of an image that ImageSize needs.
const ImageHeadBytes = headerBytes + metaBytes

// ImageSize returns the total size of a database image, as written by Copy.WriteTo or etcd, from
// its first bytes. It returns false if head does not contain a valid meta page.
func ImageSize(head []byte) (int64, bool) {
	meta, ok := parseMeta(head, 0)
	if !ok || meta.highWater > math.MaxInt64/2/uint64(meta.pageSize) {
		return 0, false
	}
	return int64(meta.highWater) * int64(meta.pageSize), true
}
