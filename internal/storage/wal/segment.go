package wal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/storage/vfs"
)

const (
	segmentSuffix = ".wal"
	tempSuffix    = ".tmp"
	brokenSuffix  = ".broken"

	fileMode = 0o600
	dirMode  = 0o700
)

// segment is one file of the log. It is locked while it is open.
type segment struct {
	seq   uint64
	index uint64 // lowest index that an entry in it may have
	path  string
	file  vfs.File // nil while closed
}

func segmentName(seq, index uint64) string {
	return fmt.Sprintf("%016x-%016x%s", seq, index, segmentSuffix)
}

func parseSegmentName(name string) (seq, index uint64, ok bool) {
	stem, ok := strings.CutSuffix(name, segmentSuffix)
	if !ok || len(stem) != 33 || stem[16] != '-' {
		return 0, 0, false
	}
	seq, err1 := strconv.ParseUint(stem[:16], 16, 64)
	index, err2 := strconv.ParseUint(stem[17:], 16, 64)
	return seq, index, err1 == nil && err2 == nil
}

// listSegments returns the segments in dir, oldest first, and the names of any temporary files that
// a crash left behind.
func listSegments(files vfs.FS, dir string) (segments []segment, temps []string, err error) {
	names, err := files.List(dir)
	if err != nil {
		return nil, nil, fmt.Errorf("list WAL directory: %w", err)
	}
	for _, name := range names {
		if seq, index, ok := parseSegmentName(name); ok {
			segments = append(segments, segment{seq: seq, index: index, path: filepath.Join(dir, name)})
		} else if isTemp(name) {
			temps = append(temps, name)
		}
	}
	slices.SortFunc(segments, func(a, b segment) int { return strings.Compare(a.path, b.path) })
	return segments, temps, nil
}

// isTemp reports whether name has the form of a preallocated segment, N.tmp.
func isTemp(name string) bool {
	stem, ok := strings.CutSuffix(name, tempSuffix)
	return ok && stem != "" && strings.Trim(stem, "0123456789") == ""
}

// isLogFile reports whether name belongs to a segment or a preallocated segment.
func isLogFile(name string) bool {
	_, _, ok := parseSegmentName(name)
	return ok || isTemp(name)
}

// removeDir removes a directory and the files in it. It fails and removes nothing if
// mayRemove returns false for a file. The directory need not exist.
func removeDir(files vfs.FS, dir string, mayRemove func(name string) bool) error {
	names, err := files.List(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, name := range names {
		if !mayRemove(name) {
			return fmt.Errorf("%s is in the way: it contains %s, which is not part of a WAL; move it elsewhere", dir, name)
		}
	}
	for _, name := range names {
		if err := files.Remove(filepath.Join(dir, name)); err != nil {
			return err
		}
	}
	return files.Remove(dir)
}

// checkContiguous returns an error if the sequence of segments has a gap or a duplicate.
func checkContiguous(dir string, segments []segment) error {
	for i := 1; i < len(segments); i++ {
		before := segments[i-1]
		after := segments[i]
		if after.seq == before.seq+1 {
			continue
		}
		reason := fmt.Sprintf("segment %016x-…%s is missing between %s and %s",
			before.seq+1, segmentSuffix, filepath.Base(before.path), filepath.Base(after.path))
		if after.seq == before.seq {
			reason = fmt.Sprintf("%s and %s have the same sequence number", filepath.Base(before.path), filepath.Base(after.path))
		}
		remedy := "put the correct files back in place; otherwise, " + remedyReplace
		return &CorruptError{File: dir, Offset: -1, Reason: reason, Remedy: remedy}
	}
	return nil
}

// segmentWith returns the position of the oldest segment that is needed to read the entries from
// index onward.
func segmentWith(segments []segment, index uint64) (int, bool) {
	for i, s := range slices.Backward(segments) {
		if s.index <= index {
			return i, true
		}
	}
	return 0, false
}

func (s *segment) lock(files vfs.FS) error {
	file, err := files.Open(s.path, os.O_RDWR, fileMode)
	if err != nil {
		return fmt.Errorf("open WAL segment: %w", err)
	}
	if err := file.Lock(); err != nil {
		err = errors.Join(err, file.Close())
		return fmt.Errorf("another process is using this WAL: %w", err)
	}
	s.file = file
	return nil
}

func (s *segment) close() error {
	if s.file == nil {
		return nil
	}
	err := s.file.Close()
	s.file = nil
	return err
}

// preallocation creates the next segment in the background, so that cut does not have to wait for
// the file system to allocate it. etcd calls this the file pipeline.
type preallocation struct {
	path string
	done chan struct{} // closed when the goroutine has finished
	file vfs.File
	err  error
}

// preallocate starts a goroutine that creates the next segment file. The caller must call either
// wait or discard, exactly once.
func preallocate(files vfs.FS, dir string, size int64) *preallocation {
	p := &preallocation{path: filepath.Join(dir, "0"+tempSuffix), done: make(chan struct{})}
	go func() {
		defer close(p.done)
		p.file, p.err = createSegmentFile(files, p.path, size)
	}()
	return p
}

// wait returns the file once it is ready. If the allocation failed, wait retries it, because disk
// space may have been freed since.
func (p *preallocation) wait(files vfs.FS, size int64) (vfs.File, error) {
	<-p.done
	if p.err != nil {
		p.file, p.err = createSegmentFile(files, p.path, size)
	}
	if p.err != nil {
		return nil, fmt.Errorf("allocate next WAL segment: %w", p.err)
	}
	return p.file, nil
}

// discard removes the file when it is ready.
func (p *preallocation) discard(files vfs.FS) error {
	<-p.done
	if p.err != nil {
		return nil // the file was not needed
	}
	return errors.Join(files.Remove(p.path), p.file.Close())
}

// createSegmentFile returns a new, locked, zero-filled file. It truncates any file that a crash
// left at path, because that file's old frames could otherwise follow the new ones.
func createSegmentFile(files vfs.FS, path string, size int64) (vfs.File, error) {
	file, err := files.Open(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, fileMode)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(file.Lock(), file.Allocate(size)); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}
