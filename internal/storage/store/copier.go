package store

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	bolt "go.etcd.io/bbolt"
	"golang.org/x/sys/unix"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/clock"
)

// Limits for copying a file. A copy that runs concurrently with commits is throttled, because an
// fdatasync of the WAL has to wait for all writes that were submitted to the disk before it. A
// throttled copy syncs after every syncBytes, and then pauses for pauseFactor times as long as it
// took to copy and sync those bytes. It skips the pause if nothing has been committed for
// quietAfter.
const (
	txnRows     = 10_000    // rows per bbolt transaction, to bound memory
	txnBytes    = 16 << 20  // bytes of rows per bbolt transaction
	writeBytes  = 1 << 20   // bytes per write in the initial full copy
	syncBytes   = 256 << 10 // bytes between syncs when throttled
	pauseFactor = 2
	maxPause    = 50 * time.Millisecond
	quietAfter  = 2 * time.Second
)

// copier copies the rows of a file into a new file. It uses fileBuilder for the initial full copy,
// and bbolt transactions for later changes.
type copier struct {
	ctx        context.Context
	to         *bolt.DB // nil during the initial full copy
	from       *fileReader
	skipRows   []Bucket // buckets that are created but left empty
	visit      func(bucket Bucket, key, value []byte) error
	onProgress func(done, total int64)
	throttle   bool // sync and pause after each chunk

	done, total int64 // bytes of rows
	released    int64 // value of done when memory was last released
}

// copyAll copies all rows into an empty file.
func (c *copier) copyAll(file *os.File) (err error) {
	defer c.catch(&err)
	maxBytes := writeBytes
	began := time.Now()
	if c.throttle {
		maxBytes = syncBytes
	}
	b := newFileBuilder(file, maxBytes, func() error {
		err := errors.Join(c.ctx.Err(), c.pause(began, func() error { return unix.Fdatasync(int(file.Fd())) }))
		began = time.Now()
		return err
	})
	var all []builtBucket
	for _, name := range c.from.bucketNames() {
		value, err := c.bucket(b, Bucket(name))
		if f, ok := errors.AsType[*formatError](err); ok {
			return &CorruptError{File: c.from.file.path, Reason: fmt.Sprintf("bucket %s: %s", name, f)}
		}
		if err != nil {
			return fmt.Errorf("bucket %s: %w", name, err)
		}
		all = append(all, builtBucket{name, value})
	}
	return b.finish(all)
}

func (c *copier) bucket(b *fileBuilder, name Bucket) (value []byte, err error) {
	t := bucketBuilder{file: b}
	if !slices.Contains(c.skipRows, name) {
		// Unlike a bbolt cursor, a scan reads ahead if the file is not cached.
		c.from.scanWhole(name, func(key, value []byte) bool {
			if err = c.visitRow(name, key, value); err == nil {
				err = t.put(pageRow{key: key, value: value})
			}
			return err == nil
		})
	}
	if err != nil {
		return nil, err
	}
	return t.finishBucket()
}

// copyRound copies what has changed since the last round.
func (c *copier) copyRound(r round) (err error) {
	defer c.catch(&err)
	for _, name := range c.from.bucketNames() {
		bucket := Bucket(name)
		if err := errors.Join(c.copyChanged(bucket, r.changedKeys[bucket]), c.copyAppended(bucket, r.lastKeys[bucket])); err != nil {
			return fmt.Errorf("bucket %s: %w", name, err)
		}
	}
	return nil
}

// catch converts a bbolt panic into a *CorruptError. It must be deferred.
func (c *copier) catch(err *error) {
	if p := recover(); p != nil {
		*err = c.from.file.corruptError(p)
	}
}

// copyChanged copies changed rows again, and removes those that were deleted.
func (c *copier) copyChanged(name Bucket, changed keyList) error {
	rows := c.from.tx.Bucket([]byte(name))
	keys := changed.keys()
	for len(keys) > 0 {
		err := c.inTransaction(name, func(b *bolt.Bucket, full func() bool) error {
			for len(keys) > 0 && !full() {
				key := keys[0]
				keys = keys[1:]
				value := rows.Get(key)
				if value == nil {
					c.done += int64(len(key))
					if err := b.Delete(key); err != nil {
						return err
					}
					continue
				}
				if err := c.copyRow(b, name, key, value); err != nil {
					return err
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// copyAppended copies, in order, the rows of a bucket whose keys are greater than the given key.
func (c *copier) copyAppended(name Bucket, last lastKey) error {
	rows := c.from.tx.Bucket([]byte(name)).Cursor()
	key, value := rows.Seek(last)
	if last != nil && string(key) == string(last) {
		key, value = rows.Next()
	}
	for key != nil {
		err := c.inTransaction(name, func(b *bolt.Bucket, full func() bool) error {
			for key != nil && !full() {
				if err := c.copyRow(b, name, key, value); err != nil {
					return err
				}
				key, value = rows.Next()
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// inTransaction runs fill in a transaction on the new file, and then pauses.
func (c *copier) inTransaction(name Bucket, fill func(to *bolt.Bucket, full func() bool) error) error {
	if err := c.ctx.Err(); err != nil {
		return err
	}
	began := time.Now()
	before := c.done
	maxBytes := int64(txnBytes)
	n := 0
	if c.throttle {
		maxBytes = syncBytes
	}
	full := func() bool {
		n++
		return n > txnRows || c.done-before >= maxBytes
	}
	err := c.to.Update(func(tx *bolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists([]byte(name))
		if err != nil {
			return err
		}
		b.FillPercent = keyFill // for every bucket, because the rows arrive in order
		return fill(b, full)
	})
	if err != nil {
		return err
	}
	return c.pause(began, c.to.Sync)
}

func (c *copier) copyRow(to *bolt.Bucket, name Bucket, key, value []byte) error {
	c.from.willRead(value)
	if err := c.visitRow(name, key, value); err != nil {
		return err
	}
	return to.Put(key, value)
}

// visitRow counts a row that is copied, and passes it to visit.
func (c *copier) visitRow(name Bucket, key, value []byte) error {
	if value == nil {
		return fmt.Errorf("row %x is a nested bucket", key)
	}
	if c.visit != nil {
		if err := c.visit(name, key, value); err != nil {
			return err
		}
	}
	c.done += int64(len(key) + len(value))
	return nil
}

// pause runs between two chunks of a copy. It releases memory and reports progress. If the copy is
// throttled, it also syncs the new file and sleeps.
func (c *copier) pause(began time.Time, sync func() error) error {
	if c.throttle {
		if err := sync(); err != nil {
			return err
		}
	}
	if c.done-c.released >= releaseEvery*1024 {
		c.released = c.done
		if err := c.from.dropCache(); err != nil {
			return err
		}
	}
	if c.onProgress != nil {
		c.onProgress(min(c.done, c.total), c.total)
	}
	if !c.throttle || c.from.file.sinceCommit() > quietAfter {
		return nil
	}
	return clock.Sleep(c.ctx, min(pauseFactor*time.Since(began), maxPause))
}

// CopyOptions specifies how a copy differs from the original.
type CopyOptions struct {
	SkipRows        []Bucket // buckets that are left empty
	Rows            *Batch   // rows to add after copying; may be nil
	ConsistentIndex ConsistentIndex
	// Visit, if set, is called for every row before it is copied. An error aborts the copy. The
	// slices are valid only until Visit returns.
	Visit func(bucket Bucket, key, value []byte) error
}

// CopyInto writes the current rows to a new file at path, in key order and without free pages, and
// syncs it. The file must not exist yet. If CopyInto fails, it removes the file.
func (f *File) CopyInto(ctx context.Context, path string, o CopyOptions) error {
	if err := f.copyInto(ctx, path, o); err != nil {
		return fmt.Errorf("copy %s: %w", f.path, err)
	}
	return nil
}

func (f *File) copyInto(ctx context.Context, path string, o CopyOptions) (err error) {
	from, err := f.newReader()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, from.Close()) }()
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.Remove(path))
		}
	}()
	if err := lock(file, false, f.options.Timeout); err != nil {
		return errors.Join(err, file.Close())
	}
	c := copier{ctx: ctx, from: from, skipRows: o.SkipRows, visit: o.Visit, total: from.tx.Size(), onProgress: f.options.OnCopyProgress}
	if err := errors.Join(c.copyAll(file), ctx.Err()); err != nil {
		return errors.Join(err, file.Close())
	}
	to := &File{path: path, options: Options{NoSync: true}.complete()}
	to.live, err = to.attach(file)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, to.Close()) }()
	rows := o.Rows
	if rows == nil {
		rows = &Batch{}
	}
	if err := makeBuckets(to.live.db); err != nil {
		return err
	}
	if err := to.Commit(o.ConsistentIndex, rows); err != nil {
		return err
	}
	to.live.db.NoSync = false // Close may write the free list
	return errors.Join(to.live.trim(), atomicfile.SyncDir(filepath.Dir(path)))
}
