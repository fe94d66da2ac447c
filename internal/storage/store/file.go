package store

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	bolt "go.etcd.io/bbolt"
	berrors "go.etcd.io/bbolt/errors"

	"kvd/internal/base/atomicfile"
)

// keyFill is the fill factor for pages of the key bucket. It is high because those rows are
// appended and almost never modified.
const keyFill = 0.9

// File is a store backed by a bbolt file. Only one goroutine at a time, the committer, may call
// Commit, Replace, Defragment and StartDefragment. The other methods are safe for concurrent use.
type File struct {
	path           string
	options        Options
	openedKeys     KeySum
	freelistDamage error

	mu   sync.Mutex // guards live, and adding a user to it
	live *handle    // the handle that new readers use; nil after Close

	failed       error            // error of the first failed commit; committer only
	defrag       *Defragmentation // running defragmentation, which records every commit; committer only
	size, inUse  atomic.Int64
	measured     atomic.Pointer[time.Time] // when size and inUse were last updated, by Open or a commit
	measurements atomic.Uint64             // incremented before each update of size and inUse
	costs        commitCosts
	readBytes    atomic.Int64 // read since the cache was dropped; see Options.DropCacheBytes

	freeing sync.WaitGroup // goroutines that close replaced files
}

// Open opens the file at path, or creates it with its buckets. It validates every page first, so
// that corruption is reported as an error that names the file instead of causing a crash later.
func Open(path string, o Options) (*File, error) {
	f := &File{path: path, options: o.complete()}
	if !o.ReadOnly {
		if err := removeLeftovers(path); err != nil {
			return nil, fmt.Errorf("open database: %w", err)
		}
	}
	h, err := f.open(false)
	if err != nil {
		return nil, fmt.Errorf("open database: %w", err)
	}
	return f.start(h)
}

// OpenFile is like Open for a file that is already open and may have been unlinked. It takes
// ownership of the file, even if it fails. The result must not be replaced or defragmented.
func OpenFile(file *os.File, o Options) (*File, error) {
	f := &File{path: file.Name(), options: o.complete()}
	h, err := f.adopt(file, false)
	if err != nil {
		return nil, fmt.Errorf("open database: %w", err)
	}
	return f.start(h)
}

// start makes h the first live handle. If it fails, it closes h.
func (f *File) start(h *handle) (*File, error) {
	f.live = h
	if err := f.prepare(h); err != nil {
		return nil, fmt.Errorf("open database: %w", errors.Join(err, h.db.Close()))
	}
	return f, nil
}

// prepare creates missing buckets and measures the file.
func (f *File) prepare(h *handle) error {
	if !f.options.ReadOnly {
		err := makeBuckets(h.db)
		if errors.Is(err, berrors.ErrIncompatibleValue) {
			return f.corruptError("found a row where a bucket was expected")
		}
		if err != nil {
			return fmt.Errorf("%s: create buckets: %w", f.path, err)
		}
		if err := atomicfile.SyncDir(filepath.Dir(f.path)); err != nil {
			return err
		}
	}
	return f.measure(h)
}

// makeBuckets creates any missing buckets. It does not write to the file if none is missing.
func makeBuckets(db *bolt.DB) error {
	missing := 0
	err := db.View(func(tx *bolt.Tx) error {
		for _, name := range buckets {
			if tx.Bucket([]byte(name)) == nil {
				missing++
			}
		}
		return nil
	})
	if err != nil || missing == 0 {
		return err
	}
	return db.Update(func(tx *bolt.Tx) error {
		for _, name := range buckets {
			if _, err := tx.CreateBucketIfNotExists([]byte(name)); err != nil {
				return err
			}
		}
		return nil
	})
}

// Commit atomically writes the batches, in order, together with the consistent index. It returns
// once they are on disk. After a failed commit the contents of the disk are unknown, so all later
// commits fail too.
func (f *File) Commit(at ConsistentIndex, batches ...*Batch) error {
	if f.options.ReadOnly {
		return fmt.Errorf("commit to %s: %w", f.path, ErrReadOnly)
	}
	if f.failed != nil {
		return f.failed
	}
	h, err := f.acquire()
	if err != nil {
		return fmt.Errorf("commit to %s: %w", f.path, err)
	}
	defer h.release() //nolint:errcheck // the commit has synced, or its error is the one that counts
	if err := f.commit(h, at, batches); err != nil {
		f.failed = fmt.Errorf("commit index %d to %s: %w", at.Index, f.path, err)
		return f.failed
	}
	if f.defrag != nil {
		f.defrag.recordCommit(batches)
	}
	return nil
}

func (f *File) commit(h *handle, at ConsistentIndex, batches []*Batch) (err error) {
	start := time.Now()
	tx, err := h.db.Begin(true)
	if err != nil {
		return err
	}
	defer func() {
		if p := recover(); p != nil {
			err = f.corruptError(p)
			rollbackAfterPanic(tx)
		}
	}()
	if err := writeBatches(tx, at, batches); err != nil {
		return errors.Join(err, tx.Rollback())
	}
	if err := tx.Commit(); err != nil {
		return err
	}
	stats := tx.Stats()
	f.costs.record(stats.GetPageAlloc(), time.Since(start), batches)
	if f.options.OnCommit != nil {
		f.options.OnCommit(CommitTimes{
			Rebalance: stats.GetRebalanceTime(),
			Spill:     stats.GetSpillTime(),
			Write:     stats.GetWriteTime(),
			Total:     time.Since(start),
		})
	}
	return f.measure(h)
}

// writeBatches writes the rows and the consistent index in the transaction. It looks up each bucket only
// once.
func writeBatches(tx *bolt.Tx, at ConsistentIndex, batches []*Batch) error {
	handles := make(map[Bucket]*bolt.Bucket, len(buckets))
	open := func(name Bucket) (*bolt.Bucket, error) {
		b := handles[name]
		if b == nil {
			var err error
			if b, err = tx.CreateBucketIfNotExists([]byte(name)); err != nil {
				return nil, fmt.Errorf("bucket %s: %w", name, err)
			}
			if name == Key {
				b.FillPercent = keyFill
			}
			handles[name] = b
		}
		return b, nil
	}
	for _, batch := range batches {
		for i := range batch.groups {
			g := &batch.groups[i]
			b, err := open(g.bucket)
			if err != nil {
				return err
			}
			if err := g.write(b); err != nil {
				return err
			}
		}
	}
	meta, err := open(Meta)
	if err != nil {
		return err
	}
	if err := meta.Put([]byte(IndexKey), binary.BigEndian.AppendUint64(nil, at.Index)); err != nil {
		return err
	}
	if at.Term == 0 {
		return nil
	}
	return meta.Put([]byte(TermKey), binary.BigEndian.AppendUint64(nil, at.Term))
}

func (g *group) write(b *bolt.Bucket) error {
	var removal *bolt.Cursor // shared by all rows, because Bucket.Delete allocates a cursor per call
	for r := range g.all {
		var err error
		switch {
		case !r.deleted:
			err = b.Put(r.key, r.value)
		case removal == nil:
			removal = b.Cursor()
			fallthrough
		default:
			if at, _ := removal.Seek(r.key); bytes.Equal(at, r.key) {
				err = removal.Delete()
			}
		}
		if err != nil {
			return fmt.Errorf("bucket %s, key %x: %w", g.bucket, r.key, err)
		}
	}
	return nil
}

// Path returns the path of the file.
func (f *File) Path() string { return f.path }

// Size returns the size in bytes up to the last page in use, as of the last commit. The file
// may be longer, since it grows in steps.
func (f *File) Size() int64 { return f.size.Load() }

// InUse returns Size without the free pages, as of the last commit.
func (f *File) InUse() int64 { return f.inUse.Load() }

// MeasurementCount returns a counter that each commit increments before it updates InUse. If the
// counter still has the value that it had before a commit began, InUse does not include that commit
// yet.
func (f *File) MeasurementCount() uint64 { return f.measurements.Load() }

func (f *File) sinceCommit() time.Duration { return time.Since(*f.measured.Load()) }

func (f *File) measure(h *handle) error {
	tx, err := h.db.Begin(false)
	if err != nil {
		return err
	}
	size := tx.Size()
	if err := tx.Rollback(); err != nil {
		return err
	}
	// Pages freed by the latest commits remain pending until the next commit begins, which may take
	// a long time in an idle cluster. Count them as free.
	stats := h.db.Stats()
	free := int64(stats.FreePageN+stats.PendingPageN) * int64(h.db.Info().PageSize)
	f.measurements.Add(1)
	f.measured.Store(new(time.Now()))
	f.size.Store(size)
	f.inUse.Store(size - free)
	return nil
}

// corruptError converts a bbolt panic, which indicates a corrupt page, into an error.
func (f *File) corruptError(p any) error {
	if e, ok := p.(*CorruptError); ok {
		return e
	}
	return &CorruptError{File: f.path, Reason: fmt.Sprint(p)}
}

// rollbackAfterPanic releases the locks of a transaction that panicked, so that Close does not wait
// for it. It ignores further errors and panics.
func rollbackAfterPanic(tx *bolt.Tx) {
	defer func() { _ = recover() }()
	_ = tx.Rollback()
}

// Close prevents new readers from being opened. The file is closed and unlocked when the last open
// reader is closed. No commit may be in progress.
func (f *File) Close() error {
	f.mu.Lock()
	h := f.live
	f.live = nil
	f.mu.Unlock()
	if h == nil {
		return nil
	}
	if !f.options.ReadOnly && f.failed == nil && f.Size() >= freelistMinBytes {
		h.writeFreelist() //nolint:errcheck // may fail on a full disk; the file is valid without it
	}
	err := h.release()
	f.freeing.Wait()
	return err
}
