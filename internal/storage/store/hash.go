package store

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
)

// BootstrapTimeKey is the row of the meta bucket that holds the time of the cluster's bootstrap. etcd does not write it.
const BootstrapTimeKey = "kvd_bootstrap_time"

// memberRows lists the rows of the meta bucket that may differ between members with the same data.
var memberRows = [...]string{IndexKey, TermKey, "storageVersion", BootstrapTimeKey}

// Hash returns the CRC-32C of the names and rows of all buckets, excluding memberRows. It matches
// the Hash RPC of etcd's maintenance API.
func (f *File) Hash() (uint32, error) { return f.hash(isMemberRow, nil) }

// HashEach returns the hash of all rows, as etcdutl snapshot status does. If visit is not nil,
// HashEach calls it for every row and stops at the first error. The slices are valid only until
// visit returns.
func (f *File) HashEach(visit func(bucket Bucket, key, value []byte) error) (uint32, error) {
	return f.hash(func(string, []byte) bool { return false }, visit)
}

func (f *File) hash(skip func(bucket string, key []byte) bool, visit func(Bucket, []byte, []byte) error) (sum uint32, err error) {
	r, err := f.newReader()
	if err != nil {
		return 0, err
	}
	defer func() {
		closeErr := r.Close()
		if err == nil {
			err = closeErr
		}
	}()
	defer Catch(&err)
	h := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	w := bufio.NewWriterSize(h, hashBufferBytes)
	for _, name := range r.bucketNames() {
		if err := hashBucket(w, name, r, skip, visit); err != nil {
			return 0, err
		}
	}
	err = w.Flush()
	return h.Sum32(), err
}

// hashBufferBytes is how much is hashed at once. A CRC is several times faster for long inputs than
// for single rows.
const hashBufferBytes = 16 << 10

// bucketNames returns the names of all buckets, in order.
func (r *fileReader) bucketNames() (bucketNames []string) {
	defer r.catchCorruption()
	c := r.tx.Cursor()
	for name, _ := c.First(); name != nil; name, _ = c.Next() {
		if r.tx.Bucket(name) == nil {
			panic(fmt.Sprintf("top-level key %q is not a bucket", name))
		}
		bucketNames = append(bucketNames, string(name))
	}
	return bucketNames
}

func hashBucket(
	w *bufio.Writer, bucket string, r *fileReader, skip func(string, []byte) bool, visit func(Bucket, []byte, []byte) error,
) (err error) {
	_, _ = w.WriteString(bucket) // Flush reports any error.
	r.scanWhole(Bucket(bucket), func(key, value []byte) bool {
		if !skip(bucket, key) {
			_, _ = w.Write(key)
			_, _ = w.Write(value)
		}
		if visit != nil {
			err = visit(Bucket(bucket), key, value)
		}
		return err == nil
	})
	return err
}

func isMemberRow(bucket string, key []byte) bool {
	if bucket != string(Meta) {
		return false
	}
	for _, name := range memberRows {
		if bytes.Equal(key, []byte(name)) {
			return true
		}
	}
	return false
}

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
