package store

import (
	"bytes"
	"fmt"
	"hash"
	"hash/crc32"
)

// memberRows are the rows of bucket meta that differ between members with the same data.
var memberRows = [...]string{indexKey, termKey, "storageVersion"}

// Hash returns the CRC-32C over the names and rows of all buckets, without memberRows, as the
// Hash call of etcd's maintenance API does.
func (f *File) Hash() (uint32, error) { return f.hash(isMemberRow, nil) }

// HashEach returns the hash over all rows, as etcdutl snapshot status does. Unless visit is nil it
// calls that with every row, and stops if it returns an error. The slices are valid until it returns.
func (f *File) HashEach(visit func(bucket Bucket, key, value []byte) error) (uint32, error) {
	return f.hash(func(string, []byte) bool { return false }, visit)
}

func (f *File) hash(skip func(bucket string, key []byte) bool, visit func(Bucket, []byte, []byte) error) (sum uint32, err error) {
	m, err := f.newReader()
	if err != nil {
		return 0, err
	}
	defer func() {
		if closeErr := m.Close(); err == nil {
			err = closeErr
		}
	}()
	defer Catch(&err)
	h := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	for _, name := range m.bucketNames() {
		if err := hashBucket(h, name, m, skip, visit); err != nil {
			return 0, err
		}
	}
	return h.Sum32(), nil
}

// bucketNames returns the names of all buckets, in order.
func (m *fileReader) bucketNames() (bucketNames []string) {
	defer m.catchDamage()
	c := m.tx.Cursor()
	for name, _ := c.First(); name != nil; name, _ = c.Next() {
		if m.tx.Bucket(name) == nil {
			panic(fmt.Sprintf("%q beside the buckets is none", name))
		}
		bucketNames = append(bucketNames, string(name))
	}
	return bucketNames
}

func hashBucket(h hash.Hash32, bucket string, m *fileReader, skip func(string, []byte) bool, visit func(Bucket, []byte, []byte) error) (err error) {
	h.Write([]byte(bucket))
	m.Scan(Bucket(bucket), nil, nil, func(key, value []byte) bool {
		if !skip(bucket, key) {
			h.Write(key)
			h.Write(value)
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
