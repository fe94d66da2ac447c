package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/base/atomicfile"
)

// finishBytes is the maximum amount left to copy when ReadyToFinish returns true. Commits are
// blocked while Finish copies it.
const finishBytes = 1 << 20

// Defragmentation copies the rows into a new file without free pages while commits continue. The
// first round copies a snapshot of the whole file. Each later round copies what was committed
// during the previous round, and Finish copies the remainder.
//
// Only the committer may call StartDefragment, NextRound, Finish and Close. CopyRound may run in
// any goroutine, but not concurrently with another method.
type Defragmentation struct {
	file      *File
	started   time.Time
	tempPath  string      // path of the new file; empty once it has been renamed or removed
	newFile   *os.File    // the new file during the first round
	newHandle *handle     // the new file after the first round
	source    *fileReader // the snapshot that the current round copies
	round     round

	roundBytes   int64              // approximate size of the current round's rows
	unthrottled  bool               // copy without pauses, because commits nearly keep pace with the copy
	pendingBytes atomic.Int64       // bytes of rows committed since the round began
	lastKeys     map[Bucket]lastKey // last key of each bucket when the round began
	changedKeys  map[Bucket]keyList // keys up to lastKeys that were committed since the round began

	done  int64 // bytes of rows copied
	total int64
}

// lastKey is the last key of a bucket. The next round copies all greater keys anyway, so only
// changes up to this key have to be recorded.
type lastKey []byte

// round describes what a round other than the first has to copy from each bucket: the keys in
// changedKeys, and all keys greater than the bucket's entry in lastKeys.
type round struct {
	lastKeys    map[Bucket]lastKey // when the previous round began
	changedKeys map[Bucket]keyList
}

// keyList packs many keys into one slice, because a compaction deletes millions of them.
type keyList []byte

func (l keyList) add(key []byte) keyList {
	return append(binary.AppendUvarint(l, uint64(len(key))), key...)
}

// keys returns the sorted, deduplicated keys. They alias the list.
func (l keyList) keys() (all [][]byte) {
	for len(l) > 0 {
		size, head := binary.Uvarint(l)
		end := head + int(size)
		all = append(all, l[head:end:end])
		l = l[end:]
	}
	slices.SortFunc(all, bytes.Compare)
	return slices.CompactFunc(all, bytes.Equal)
}

// StartDefragment starts a defragmentation. Only one may run at a time, and the caller must
// call Close at the end.
func (f *File) StartDefragment() (d *Defragmentation, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("defragment %s: %w", f.path, err)
		}
	}()
	switch {
	case f.options.ReadOnly:
		return nil, ErrReadOnly
	case f.failed != nil:
		return nil, f.failed
	case f.defrag != nil:
		return nil, ErrDefragmenting
	}
	d = &Defragmentation{file: f, started: time.Now(), total: f.InUse(), roundBytes: f.InUse()}
	if err := d.openSource(); err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(filepath.Dir(f.path), filepath.Base(tempPattern(f.path)))
	if err != nil {
		return nil, errors.Join(err, d.source.Close())
	}
	d.tempPath = file.Name()
	d.newFile = file
	// Lock the new file before it has any content.
	if err := errors.Join(copyOwner(file, f.live.file), lock(file, false, 0)); err != nil {
		return nil, errors.Join(err, d.discard(), d.source.Close())
	}
	f.defrag = d
	return d, nil
}

// copyOwner gives the new file the same owner as the old one. This matters when root defragments a
// file that kvd opens as another user.
func copyOwner(file, old *os.File) error {
	if os.Geteuid() != 0 {
		return nil
	}
	var at unix.Stat_t
	if err := unix.Fstat(int(old.Fd()), &at); err != nil {
		return &os.PathError{Op: "stat", Path: old.Name(), Err: err}
	}
	return file.Chown(int(at.Uid), int(at.Gid))
}

// openSource opens the current state of the old file for the next round.
func (d *Defragmentation) openSource() (err error) {
	d.source, err = d.file.newReader()
	if err != nil {
		return err
	}
	defer func() {
		if p := recover(); p != nil {
			err = errors.Join(d.file.corruptError(p), d.source.Close())
		}
	}()
	d.lastKeys = map[Bucket]lastKey{}
	d.changedKeys = map[Bucket]keyList{}
	d.pendingBytes.Store(0)
	for _, name := range d.source.bucketNames() {
		last, _ := d.source.tx.Bucket([]byte(name)).Cursor().Last()
		d.lastKeys[Bucket(name)] = slices.Clone(last)
	}
	return nil
}

// recordCommit records the keys that a commit has changed.
func (d *Defragmentation) recordCommit(batches []*Batch) {
	for _, b := range batches {
		for c := range b.Changes {
			d.recordChange(c)
		}
	}
	d.recordChange(Change{Bucket: Meta, Key: []byte(IndexKey)})
	d.recordChange(Change{Bucket: Meta, Key: []byte(TermKey)})
}

func (d *Defragmentation) recordChange(c Change) {
	d.pendingBytes.Add(int64(len(c.Key) + len(c.Value)))
	if bytes.Compare(c.Key, d.lastKeys[c.Bucket]) <= 0 {
		d.changedKeys[c.Bucket] = d.changedKeys[c.Bucket].add(c.Key)
	}
}

// CopyRound copies the rows of the current round. It pauses between writes to leave disk bandwidth
// for other work, unless it would then never catch up with the commits. It closes its reader when
// it is done, because a commit that has to remap the file waits for all readers.
func (d *Defragmentation) CopyRound(ctx context.Context) error {
	err := d.copy(ctx, !d.file.options.NoSync && !d.file.options.Trim && !d.unthrottled)
	if err == nil && d.unthrottled && !d.file.options.NoSync {
		err = d.newHandle.db.Sync() // sync now, so that Finish has little left to sync
	}
	return d.wrap(errors.Join(err, d.source.Close()))
}

func (d *Defragmentation) copy(ctx context.Context, throttle bool) error {
	c := copier{
		ctx: ctx, from: d.source, throttle: throttle,
		total: d.total, done: d.done, released: d.done, onProgress: d.file.options.OnCopyProgress,
	}
	defer func() { d.done = c.done }()
	if d.newHandle != nil {
		c.to = d.newHandle.db
		return c.copyRound(d.round)
	}
	if err := c.copyAll(d.newFile); err != nil {
		return err
	}
	file := d.newFile
	d.newFile = nil // on failure, attach closes the file
	next, err := d.file.attach(file)
	if err != nil {
		return err
	}
	next.db.NoSync = true // CopyRound and Finish sync explicitly
	d.newHandle = next
	return nil
}

// ReadyToFinish reports whether the remaining data is small enough for Finish to copy quickly.
func (d *Defragmentation) ReadyToFinish() bool { return d.pendingBytes.Load() <= finishBytes }

// NextRound begins a round that copies what was committed since the previous round began.
func (d *Defragmentation) NextRound() error {
	if err := d.checkUsable(); err != nil {
		return d.wrap(err)
	}
	if err := d.source.Close(); err != nil {
		return d.wrap(err)
	}
	d.round = round{lastKeys: d.lastKeys, changedKeys: d.changedKeys}
	left := d.pendingBytes.Load()
	fallingBehind := left > d.roundBytes/2 && left > finishBytes
	d.unthrottled = d.unthrottled || fallingBehind
	d.roundBytes = left
	return d.wrap(d.openSource())
}

// checkUsable returns an error if the new file may no longer replace the old one.
func (d *Defragmentation) checkUsable() error {
	switch {
	case d.file.failed != nil:
		return d.file.failed
	case d.file.defrag != d:
		return ErrReplaced
	}
	return nil
}

// Finish copies what was committed since the last round began, and replaces the old file.
// Open readers keep the old file until they close. If anything fails before the new file
// has been renamed, the old one stays in use.
func (d *Defragmentation) Finish(ctx context.Context) error {
	f := d.file
	if err := d.NextRound(); err != nil {
		return err
	}
	if err := d.copy(ctx, false); err != nil {
		return d.wrap(err)
	}
	next := d.newHandle
	next.db.NoSync = f.options.NoSync
	if !f.options.NoSync {
		if err := next.db.Sync(); err != nil {
			return d.wrap(err)
		}
	}
	if f.options.Trim {
		if err := next.trim(); err != nil {
			return d.wrap(err)
		}
	}
	if err := atomicfile.KeepAccess(d.tempPath, f.path); err != nil {
		return d.wrap(err)
	}
	if err := os.Rename(d.tempPath, f.path); err != nil {
		return d.wrap(err)
	}
	f.defrag = nil
	d.newHandle = nil
	d.tempPath = ""
	err := d.source.Close()
	old := f.swapHandle(next)
	if failed := atomicfile.SyncDir(filepath.Dir(f.path)); failed != nil {
		// A power failure could bring back the old file, which would lack any later commits. So no
		// later commit may succeed.
		f.failed = d.wrap(fmt.Errorf("the new file is in place, but the rename may not be durable: %w", failed))
		return errors.Join(f.failed, err, old.release())
	}
	old.markReplaced(f)
	if err := errors.Join(err, f.measure(next), old.release()); err != nil {
		return d.wrap(err)
	}
	if f.options.OnDefragment != nil {
		f.options.OnDefragment(time.Since(d.started))
	}
	return nil
}

// Close ends the defragmentation, and removes the new file if it was not finished.
func (d *Defragmentation) Close() error {
	if d.tempPath == "" {
		return nil
	}
	if d.file.defrag == d {
		d.file.defrag = nil
	}
	return errors.Join(d.source.Close(), d.discard())
}

// discard removes the new file.
func (d *Defragmentation) discard() error {
	var err error
	switch {
	case d.newHandle != nil:
		err = d.newHandle.release()
	case d.newFile != nil:
		err = d.newFile.Close()
	}
	err = errors.Join(err, os.Remove(d.tempPath))
	d.newFile = nil
	d.newHandle = nil
	d.tempPath = ""
	return err
}

func (d *Defragmentation) wrap(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("defragment %s: %w", d.file.path, err)
}

// Defragment rewrites the file without its free pages, at full speed. Only the committer may call
// it, so commits are blocked meanwhile, but reads continue. To defragment while commits continue,
// use StartDefragment.
func (f *File) Defragment(ctx context.Context) (err error) {
	d, err := f.StartDefragment()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, d.Close()) }()
	if err := d.copy(ctx, false); err != nil {
		return d.wrap(err)
	}
	return d.Finish(ctx)
}
