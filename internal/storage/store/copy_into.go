package store

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"kvd/internal/base/atomicfile"
)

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
