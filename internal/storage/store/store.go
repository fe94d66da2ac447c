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
	"log/slog"
	"time"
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
	// Unrecognized means that nothing identifies the file as a database, so it may never have been one.
	Unrecognized bool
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

// Prefetcher is a Reader whose rows may be on a disk.
type Prefetcher interface {
	// Prefetch starts to read the rows from a key on into the page cache, until it has reached the given
	// number of rows or bytes. It returns the key at which to continue, or nil at the end of the bucket.
	Prefetch(bucket Bucket, from []byte, rows, bytes int) (next []byte)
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

const (
	defaultMmapBytes = 10 << 30
	defaultTimeout   = 3 * time.Second
)

// Options configures a File. A zero field selects the default.
type Options struct {
	NoSync           bool          // never fsync: a power failure may lose acknowledged commits
	FreelistArray    bool          // use bbolt's array freelist instead of its map
	InitialMmapBytes int           // initial mapping size, raised to 4 times the file size; default 10 GiB
	Timeout          time.Duration // how long Open waits for the file lock; default 3 s
	ReadOnly         bool          // open an existing file with a shared lock
	Mlock            bool          // lock the file in memory, so that no read waits for the disk

	// DropCacheBytes, if positive, makes readers call DropCache whenever they have read this many
	// bytes of rows. It keeps the resident memory small in a process that reads each row once.
	DropCacheBytes int64

	// Trim truncates a newly written file after its last page. This saves space if no commit
	// follows soon.
	Trim bool

	// Logger, if set, receives a warning when Open rebuilds a damaged freelist.
	Logger *slog.Logger
	// OnCommit, if set, is called after each commit with its duration.
	OnCommit func(CommitTimes)
	// OnDefragment, if set, is called after each successful defragmentation.
	OnDefragment func(took time.Duration)
	// OnCopyProgress, if set, is called periodically during a defragmentation or CopyInto, with the
	// bytes of rows copied so far and the estimated total.
	OnCopyProgress func(done, total int64)
}

// CommitTimes holds the durations of the phases of a commit.
type CommitTimes struct{ Rebalance, Spill, Write, Total time.Duration }

func (o Options) complete() Options {
	if o.InitialMmapBytes == 0 {
		o.InitialMmapBytes = defaultMmapBytes
	}
	if o.Timeout == 0 {
		o.Timeout = defaultTimeout
	}
	return o
}
