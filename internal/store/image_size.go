package store

import "math"

// ImageHeadBytes is how much of an image ImageSize needs.
const ImageHeadBytes = headerBytes + metaBytes

// ImageSize returns how large an image is that begins with head, as Copy.WriteTo or etcd writes it;
// false if head does not say.
func ImageSize(head []byte) (int64, bool) {
	meta, ok := parseMeta(head, 0)
	if !ok || meta.highWater > math.MaxInt64/2/uint64(meta.pageSize) {
		return 0, false
	}
	return int64(meta.highWater) * int64(meta.pageSize), true
}
