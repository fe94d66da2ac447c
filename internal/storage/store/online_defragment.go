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

func (n keyList) add(key []byte) keyList {
	return append(binary.AppendUvarint(n, uint64(len(key))), key...)
}

// keys returns the sorted, deduplicated keys. They alias the list.
func (n keyList) keys() (all [][]byte) {
	for len(n) > 0 {
		size, head := binary.Uvarint(n)
		end := head + int(size)
		all = append(all, n[head:end:end])
		n = n[end:]
	}
	slices.SortFunc(all, bytes.Compare)
	return slices.CompactFunc(all, bytes.Equal)
}

// StartDefragment starts a defragmentation. Only one may run at a time, and the caller must
// call Close at the end.
func (f *File) StartDefragment() (w *Defragmentation, err error) {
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
	w = &Defragmentation{file: f, started: time.Now(), total: f.InUse(), roundBytes: f.InUse()}
	if err := w.openSource(); err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(filepath.Dir(f.path), filepath.Base(tempPattern(f.path)))
	if err != nil {
		return nil, errors.Join(err, w.source.Close())
	}
	w.tempPath = file.Name()
	w.newFile = file
	// Lock the new file before it has any content.
	if err := errors.Join(copyOwner(file, f.live.file), lock(file, false, 0)); err != nil {
		return nil, errors.Join(err, w.discard(), w.source.Close())
	}
	f.defrag = w
	return w, nil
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
func (w *Defragmentation) openSource() (err error) {
	w.source, err = w.file.newReader()
	if err != nil {
		return err
	}
	defer func() {
		if p := recover(); p != nil {
			err = errors.Join(w.file.corruptError(p), w.source.Close())
		}
	}()
	w.lastKeys = map[Bucket]lastKey{}
	w.changedKeys = map[Bucket]keyList{}
	w.pendingBytes.Store(0)
	for _, name := range w.source.bucketNames() {
		last, _ := w.source.tx.Bucket([]byte(name)).Cursor().Last()
		w.lastKeys[Bucket(name)] = slices.Clone(last)
	}
	return nil
}

// recordCommit records the keys that a commit has changed.
func (w *Defragmentation) recordCommit(batches []*Batch) {
	for _, b := range batches {
		for c := range b.Changes {
			w.recordChange(c)
		}
	}
	w.recordChange(Change{Bucket: Meta, Key: []byte(IndexKey)})
	w.recordChange(Change{Bucket: Meta, Key: []byte(TermKey)})
}

func (w *Defragmentation) recordChange(c Change) {
	w.pendingBytes.Add(int64(len(c.Key) + len(c.Value)))
	if bytes.Compare(c.Key, w.lastKeys[c.Bucket]) <= 0 {
		w.changedKeys[c.Bucket] = w.changedKeys[c.Bucket].add(c.Key)
	}
}

// CopyRound copies the rows of the current round. It pauses between writes to leave disk bandwidth
// for other work, unless it would then never catch up with the commits. It closes its reader when
// it is done, because a commit that has to remap the file waits for all readers.
func (w *Defragmentation) CopyRound(ctx context.Context) error {
	err := w.copy(ctx, !w.file.options.NoSync && !w.file.options.Trim && !w.unthrottled)
	if err == nil && w.unthrottled && !w.file.options.NoSync {
		err = w.newHandle.db.Sync() // sync now, so that Finish has little left to sync
	}
	return w.wrap(errors.Join(err, w.source.Close()))
}

func (w *Defragmentation) copy(ctx context.Context, throttle bool) error {
	c := copier{
		ctx: ctx, from: w.source, throttle: throttle,
		total: w.total, done: w.done, released: w.done, onProgress: w.file.options.OnCopyProgress,
	}
	defer func() { w.done = c.done }()
	if w.newHandle != nil {
		c.to = w.newHandle.db
		return c.copyRound(w.round)
	}
	if err := c.copyAll(w.newFile); err != nil {
		return err
	}
	file := w.newFile
	w.newFile = nil // on failure, attach closes the file
	fresh, err := w.file.attach(file)
	if err != nil {
		return err
	}
	fresh.db.NoSync = true // CopyRound and Finish sync explicitly
	w.newHandle = fresh
	return nil
}

// ReadyToFinish reports whether the remaining data is small enough for Finish to copy quickly.
func (w *Defragmentation) ReadyToFinish() bool { return w.pendingBytes.Load() <= finishBytes }

// NextRound begins a round that copies what was committed since the previous round began.
func (w *Defragmentation) NextRound() error {
	if err := w.checkUsable(); err != nil {
		return w.wrap(err)
	}
	if err := w.source.Close(); err != nil {
		return w.wrap(err)
	}
	w.round = round{lastKeys: w.lastKeys, changedKeys: w.changedKeys}
	left := w.pendingBytes.Load()
	fallingBehind := left > w.roundBytes/2 && left > finishBytes
	w.unthrottled = w.unthrottled || fallingBehind
	w.roundBytes = left
	return w.wrap(w.openSource())
}

// checkUsable returns an error if the new file may no longer replace the old one.
func (w *Defragmentation) checkUsable() error {
	switch {
	case w.file.failed != nil:
		return w.file.failed
	case w.file.defrag != w:
		return ErrReplaced
	}
	return nil
}

// Finish copies what was committed since the last round began, and replaces the old file.
// Open readers keep the old file until they close. If anything fails before the new file
// has been renamed, the old one stays in use.
func (w *Defragmentation) Finish(ctx context.Context) error {
	f := w.file
	if err := w.NextRound(); err != nil {
		return err
	}
	if err := w.copy(ctx, false); err != nil {
		return w.wrap(err)
	}
	fresh := w.newHandle
	fresh.db.NoSync = f.options.NoSync
	if !f.options.NoSync {
		if err := fresh.db.Sync(); err != nil {
			return w.wrap(err)
		}
	}
	if f.options.Trim {
		if err := fresh.trim(); err != nil {
			return w.wrap(err)
		}
	}
	if err := atomicfile.KeepAccess(w.tempPath, f.path); err != nil {
		return w.wrap(err)
	}
	if err := os.Rename(w.tempPath, f.path); err != nil {
		return w.wrap(err)
	}
	f.defrag = nil
	w.newHandle = nil
	w.tempPath = ""
	err := w.source.Close()
	old := f.swapHandle(fresh)
	if failed := atomicfile.SyncDir(filepath.Dir(f.path)); failed != nil {
		// A power failure could bring back the old file, which would lack any later commits. So no
		// later commit may succeed.
		f.failed = w.wrap(fmt.Errorf("the new file is in place, but the rename may not be durable: %w", failed))
		return errors.Join(f.failed, err, old.release())
	}
	old.markReplaced(f)
	if err := errors.Join(err, f.measure(fresh), old.release()); err != nil {
		return w.wrap(err)
	}
	if f.options.OnDefragment != nil {
		f.options.OnDefragment(time.Since(w.started))
	}
	return nil
}

// Close ends the defragmentation, and removes the new file if it was not finished.
func (w *Defragmentation) Close() error {
	if w.tempPath == "" {
		return nil
	}
	if w.file.defrag == w {
		w.file.defrag = nil
	}
	return errors.Join(w.source.Close(), w.discard())
}

// discard removes the new file.
func (w *Defragmentation) discard() error {
	var err error
	switch {
	case w.newHandle != nil:
		err = w.newHandle.release()
	case w.newFile != nil:
		err = w.newFile.Close()
	}
	err = errors.Join(err, os.Remove(w.tempPath))
	w.newFile = nil
	w.newHandle = nil
	w.tempPath = ""
	return err
}

func (w *Defragmentation) wrap(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("defragment %s: %w", w.file.path, err)
}
