package wal

import (
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/base/invariant"
)

const (
	maxIdleBuffer = 4 << 20     // a larger encoder buffer is freed after the write
	chunkBytes    = 512 << 10   // a large batch is encoded and written in chunks of this size
	slowSync      = time.Second // an fsync that takes longer is logged

	// zeroBytes is the granularity at which zeros are written ahead of the data. The first write to
	// preallocated space makes the file system update its journal, and fsync has to wait for that
	// second disk write. Writing zeros ahead lets many batches share one such update.
	zeroBytes = 256 << 10
)

// encodeUnwrittenState adds the deferred hard state, if there is one, to the encoder's buffer.
func (l *Log) encodeUnwrittenState() {
	if l.stateUnwritten {
		l.encoder.addState(l.hardState)
		l.stateUnwritten = false
	}
}

// encodeEntries adds entries to the batch. It writes a large batch in chunks of whole frames, which
// keeps the buffer small and lets the disk work on one chunk while the next is encoded.
func (l *Log) encodeEntries(entries []*raftpb.Entry) error {
	for _, e := range entries {
		l.encoder.addEntry(e)
		if len(l.encoder.buf) < chunkBytes {
			continue
		}
		from := l.offset + l.unsynced
		if err := l.write(l.encoder.buf); err != nil {
			return err
		}
		l.evict(from, l.offset+l.unsynced)
	}
	return nil
}

// flush completes the batch: it appends any deferred hard state, writes the encoder's buffer, and
// syncs once.
func (l *Log) flush() error {
	l.encodeUnwrittenState()
	large := l.unsynced > 0
	if len(l.encoder.buf) > 0 {
		if err := l.write(l.addZeros()); err != nil {
			return err
		}
	}
	if l.unsynced == 0 {
		return nil // every write has been synced
	}
	tail := &l.segments[len(l.segments)-1]
	if err := l.datasync(tail); err != nil {
		// After a failed sync, the kernel may mark the pages clean and still serve them from the
		// page cache. Truncate them, or the next Open would treat them as durable.
		return l.fail(errors.Join(err, tail.file.Truncate(l.offset)))
	}
	if large { // free the cached pages for the next batch, which is cheaper than reclaiming others
		l.evict(l.offset, l.offset+l.unsynced)
	}
	l.sinceSnapshot.Add(l.unsynced)
	l.offset += l.unsynced
	l.unsynced = 0
	return nil
}

// write writes the encoder's buffer and empties it. padded is that buffer, optionally followed by
// zeros.
func (l *Log) write(padded []byte) error {
	if invariant.On {
		l.encoder.checkFrames()
	}
	tail := &l.segments[len(l.segments)-1]
	begin := time.Now()
	if _, err := tail.file.WriteAt(padded, l.offset+l.unsynced); err != nil {
		// The next Open might mistake a partial batch for corruption. None of the batch was
		// acknowledged, so truncate it, which works even on a full disk.
		err = fmt.Errorf("write %s: %w", tail.path, err)
		return l.fail(errors.Join(err, tail.file.Truncate(l.offset), tail.file.Datasync()))
	}
	if l.options.OnWrite != nil {
		l.options.OnWrite(len(l.encoder.buf), time.Since(begin))
	}
	l.unsynced += int64(len(l.encoder.buf))
	l.encoder.buf = l.encoder.buf[:0]
	if cap(l.encoder.buf) > maxIdleBuffer {
		l.encoder.buf = nil
	}
	return nil
}

// evict calls vfs.File.Evict for a range of the last segment.
func (l *Log) evict(from, to int64) {
	if !l.options.NoSync {
		l.segments[len(l.segments)-1].file.Evict(from, to-from)
	}
}

// addZeros returns the encoder's buffer, padded with zeros if it extends into space that has never
// been written. A large batch is not padded, because the next large batch would extend past the
// zeros anyway.
func (l *Log) addZeros() []byte {
	batch := l.encoder.buf
	end := l.offset + int64(len(batch))
	if end <= l.written || l.unsynced > 0 || l.options.NoSync {
		return batch
	}
	l.written = max(end, min((end/zeroBytes+1)*zeroBytes, l.options.SegmentBytes))
	all := append(batch, make([]byte, l.written-end)...)
	l.encoder.buf = all[:len(batch)] // append may have reallocated the buffer
	return all
}

func (l *Log) datasync(s *segment) error {
	if l.options.NoSync {
		return nil
	}
	begin := time.Now()
	if err := s.file.Datasync(); err != nil {
		return fmt.Errorf("sync %s: %w", s.path, err)
	}
	took := time.Since(begin)
	if took > slowSync {
		l.options.Logger.Warn("slow fdatasync", "file", s.path, "took", took, "expected-duration", slowSync)
	}
	if l.options.OnFsync != nil {
		l.options.OnFsync(took)
	}
	return nil
}

// fail puts the log into the failed state if err is not nil, so that all later writes fail. After a
// failed write or fsync, the contents of the disk are unknown, so the log never retries.
func (l *Log) fail(err error) error {
	if err != nil && l.err == nil {
		l.err = fmt.Errorf("write-ahead log has failed and accepts no more writes: %w", err)
	}
	return l.err
}

// cut finishes the last segment and begins a new one. The old segment must be synced before the new
// one gets its name, because Open assumes that only the last segment can be torn.
func (l *Log) cut() error { return l.fail(l.beginSegment()) }

func (l *Log) beginSegment() error {
	old := &l.segments[len(l.segments)-1]
	size, err := old.file.Size()
	if err != nil {
		return fmt.Errorf("finish WAL segment %s: %w", old.path, err)
	}
	if size > l.offset { // the data ends before the allocated space
		if err := old.file.Truncate(l.offset); err != nil {
			return fmt.Errorf("finish WAL segment %s: %w", old.path, err)
		}
		if err := l.datasync(old); err != nil {
			return err
		}
	}
	file, err := l.nextFile.wait(l.options.Files, l.options.SegmentBytes)
	if err != nil {
		return err
	}
	temp := l.nextFile.path
	next := segment{seq: old.seq + 1, index: l.lastIndex() + 1, file: file}
	next.path = filepath.Join(l.dir, segmentName(next.seq, next.index))
	l.segments = append(l.segments, next) // from here on, Close closes the file
	l.nextFile = nil

	l.encoder.addCRC()
	l.encoder.addIdentity(l.identity)
	l.stateUnwritten = l.hardState != State{}
	l.offset = 0
	l.written = 0
	if err := l.flush(); err != nil {
		return err
	}
	if err := l.options.Files.Rename(temp, next.path); err != nil {
		return fmt.Errorf("create WAL segment: %w", err)
	}
	if err := l.options.Files.SyncDir(l.dir); err != nil {
		return fmt.Errorf("create WAL segment: %w", err)
	}
	l.nextFile = preallocate(l.options.Files, l.dir, l.options.SegmentBytes)
	l.options.Logger.Info("created a WAL segment", "file", next.path)
	return nil
}

// closeSegmentsBefore closes the segments that contain no entry after index. Closing unlocks them
// and allows Purge to delete them.
func (l *Log) closeSegmentsBefore(index uint64) error {
	keep := 0
	for i, s := range l.segments {
		if s.index < index {
			keep = i
		}
	}
	var errs []error
	for i := range keep {
		errs = append(errs, l.segments[i].close())
	}
	l.segments = l.segments[keep:]
	return l.fail(errors.Join(errs...))
}
