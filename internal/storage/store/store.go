// Package store keeps rows (key-value pairs) in the named buckets of a bbolt file, using etcd's
// database layout. A commit atomically writes batches of rows together with the consistent index,
// which identifies the last Raft log entry that they include. The package does not interpret the rows.
//
// One goroutine at a time may commit, and any goroutine may read. DESIGN.md describes the possible
// states of the file after a crash.
package store

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// Bucket is the name of a bucket.
type Bucket string

// The buckets of etcd 3.7.
const (
	Key            Bucket = "key"
	Meta           Bucket = "meta"
	Lease          Bucket = "lease"
	Alarm          Bucket = "alarm"
	Auth           Bucket = "auth"
	AuthUsers      Bucket = "authUsers"
	AuthRoles      Bucket = "authRoles"
	Members        Bucket = "members"
	MembersRemoved Bucket = "members_removed"
	Cluster        Bucket = "cluster"
)

// buckets lists the buckets that Open creates if they are missing.
var buckets = [...]Bucket{
	Alarm, Auth, AuthRoles, AuthUsers, Cluster, Key, Lease, Members, MembersRemoved, Meta,
}

// Keys in the meta bucket that hold the consistent index.
const (
	IndexKey = "consistent_index"
	TermKey  = "term"
)

var (
	// ErrClosed is returned by every call after Close.
	ErrClosed = errors.New("database is closed")
	// ErrLocked means that another process has the file open.
	ErrLocked = errors.New("locked by another process")
	// ErrReadOnly is returned by Commit and Defragment if the file was opened read-only.
	ErrReadOnly = errors.New("opened read-only")
	// ErrDefragmenting is returned by StartDefragment while another defragmentation runs.
	ErrDefragmenting = errors.New("a defragmentation is already in progress")
	// ErrReplaced is returned by a Defragmentation if Replace has replaced the file in the
	// meantime.
	ErrReplaced = errors.New("the database file was replaced in the meantime")
	// ErrCopyAborted is returned by Copy.WriteTo after Abort.
	ErrCopyAborted = errors.New("the copy was aborted")
	// ErrMemoryLimit is returned when Options.Mlock is set and the file exceeds the process's
	// locked memory limit.
	ErrMemoryLimit = errors.New("locked memory limit exceeded")
)

// CorruptError reports that a database file is corrupt.
type CorruptError struct {
	File   string
	Reason string
}

// Error returns the file name, the reason and the recovery steps.
func (e *CorruptError) Error() string {
	return fmt.Sprintf("%s is corrupt: %s; keep a copy of the file; "+
		"then, if the other members are healthy, fetch the data from them (kvd member rejoin); "+
		"restore the cluster from a snapshot (kvd snapshot restore) only if no healthy member is left", e.File, e.Reason)
}

// ConsistentIndex identifies the last Raft log entry whose changes the database includes. A Term of
// 0 means unknown, and is not written.
type ConsistentIndex struct{ Index, Term uint64 }

// Reader is a point-in-time view of a store. Many Readers may be open at once, but each must be
// used by only one goroutine. A Reader that encounters a corrupt page panics with a *CorruptError
// (see Catch), so that an incomplete result cannot be mistaken for a complete one.
type Reader interface {
	// Value returns the value of a row, or nil if the row does not exist. The slice is valid until
	// Close.
	Value(bucket Bucket, key []byte) []byte
	// Scan visits the rows whose keys are in [from, to), in key order, until visit returns false.
	// If to == nil, there is no upper bound. The slices are valid until Close.
	Scan(bucket Bucket, from, to []byte, visit func(key, value []byte) bool)
	// ConsistentIndex returns the consistent index of the last commit that the Reader sees.
	ConsistentIndex() ConsistentIndex
	// Close releases the Reader. Closing it again does nothing.
	Close() error
}

// Catch recovers the panic of a Reader that encountered corruption, and stores it in *err. It must
// be deferred. Other panics propagate.
func Catch(err *error) {
	switch p := recover().(type) {
	case nil:
	case *CorruptError:
		*err = p
	default:
		panic(p)
	}
}

func readConsistentIndex(value func(Bucket, []byte) []byte) ConsistentIndex {
	return ConsistentIndex{Index: decodeUint64(value(Meta, []byte(IndexKey))), Term: decodeUint64(value(Meta, []byte(TermKey)))}
}

func decodeUint64(b []byte) uint64 {
	if len(b) != 8 {
		return 0
	}
	return binary.BigEndian.Uint64(b)
}
