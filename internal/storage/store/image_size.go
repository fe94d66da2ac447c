package store

import "math"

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
