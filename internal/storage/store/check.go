package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"

	"golang.org/x/sys/unix"
)

// checkFile validates the whole file before bbolt opens it. bbolt panics on corruption, sometimes
// in a goroutine where the panic cannot be recovered. No process may be writing to the file. An
// empty file is valid; it has not been initialized yet.
func checkFile(ctx context.Context, file *os.File, path string) (newest newestMeta, err error) {
	info, err := file.Stat()
	if err != nil || info.Size() == 0 {
		return newest, err
	}
	err = withMapping(file, path, func(data []byte) error {
		checker, err := newFileChecker(ctx, data)
		if err != nil {
			return err
		}
		page := data[checker.metaOffset:min(checker.metaOffset+checker.pageSize, len(data))]
		newest = newestMeta{offset: int64(checker.metaOffset), content: bytes.Clone(page)}
		checker.mapped = true
		checker.workers = runtime.GOMAXPROCS(0) // nothing else needs the CPUs during Open
		if err := checker.checkAll(); err != nil {
			return err
		}
		newest.keys = KeySum(checker.keys.Load())
		newest.freelist = checker.planFreelist()
		newest.freelistDamage = checker.freelistDamage
		return nil
	})
	return newest, err
}

// newestMeta describes the meta page of the newest commit. It is the zero value if the file is
// empty.
type newestMeta struct {
	offset   int64
	content  []byte
	keys     KeySum         // checksum of the key bucket at that commit
	freelist freelistCommit // adds the freelist if that commit has none, or discards a damaged one

	freelistDamage error // see File.FreelistDamage
}

// syncNewestMeta makes the newest commit in an opened file durable. The previous process may have
// written that commit's meta page without syncing it. If its sync failed, the kernel has marked the
// page clean but still serves it from the page cache, so the page must be written again to reach
// the disk.
//
// Without this step, the next commit could reuse pages of the preceding commit, which is the only
// one that would survive a power failure.
func syncNewestMeta(file *os.File, newest newestMeta) error {
	_, err := file.WriteAt(newest.content, newest.offset)
	if err != nil && !errors.Is(err, unix.ENOSPC) { // some file systems cannot even overwrite a page when full
		return err
	}
	return file.Sync()
}

// withMapping maps the file into memory and calls read with its contents. It returns a
// *CorruptError if a page cannot be read from disk or if read returns a formatError.
func withMapping(file *os.File, path string, read func([]byte) error) (err error) {
	info, err := file.Stat()
	if err != nil {
		return err
	}
	data, err := unix.Mmap(int(file.Fd()), 0, int(info.Size()), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return fmt.Errorf("%s: map: %w", path, err)
	}
	defer func() {
		err = errors.Join(err, unix.Munmap(data))
	}()
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		p := recover()
		if _, fault := p.(interface{ Addr() uintptr }); fault {
			reason := fmt.Sprintf("the disk could not read all %d bytes of the file (see the kernel log)", len(data))
			err = &CorruptError{File: path, Reason: reason}
		} else if p != nil {
			panic(p)
		}
	}()
	err = read(data)
	if f, ok := errors.AsType[*formatError](err); ok {
		return &CorruptError{File: path, Reason: f.Error(), Unrecognized: f.unrecognized}
	}
	return err
}
