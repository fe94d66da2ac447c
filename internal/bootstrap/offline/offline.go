// Package offline operates on snapshots and on the files of a stopped member. It inspects, hashes,
// checks, defragments, migrates and restores databases, and dumps the WAL. It never starts a member
// or serves clients.
//
// Input files are untrusted: any content must produce either a result or a diagnosis. Files that
// another process has locked are rejected.
package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
)

// Options apply to every operation that opens files.
type Options struct {
	// Timeout is how long to wait for another process to release a file. Zero means no limit.
	Timeout time.Duration
	// Progress receives the current step of a long operation and how much of it is done. It may be
	// nil.
	Progress func(what string, done, total int64)
}

func (o *Options) progress(what string, done, total int64) {
	if o.Progress != nil {
		o.Progress(what, done, total)
	}
}

// dropEvery is the number of bytes read from a database before its pages are dropped from memory.
// It bounds the memory needed for a file of any size.
const dropEvery = 64 << 20

var errEmpty = errors.New("is empty")

// open opens an existing database for reading.
func (o *Options) open(ctx context.Context, path string) (file *store.File, err error) {
	info, err := os.Stat(path)
	switch {
	case err != nil:
		return nil, err
	case !info.Mode().IsRegular():
		return nil, fmt.Errorf("%s is not a file", path)
	case info.Size() == 0:
		return nil, fmt.Errorf("%s %w; use another copy, and check whether the disk was full", path, errEmpty)
	}
	if err := checkUncompressed(path); err != nil {
		return nil, err
	}
	err = retryWhileLocked(ctx, o.Timeout, store.ErrLocked, func() error {
		file, err = store.Open(path, store.Options{ReadOnly: true, Timeout: 1, OnCopyProgress: func(done, total int64) {
			o.progress("copying the database", done, total)
		}})
		return err
	})
	if errors.Is(err, store.ErrLocked) {
		return nil, fmt.Errorf("%w: %s has %s open; stop it first, or work on a snapshot (kvctl snapshot save)",
			datadir.ErrHeld, datadir.HolderOf(path), path)
	}
	if damage, ok := errors.AsType[*store.CorruptError](err); ok && damage.Unrecognized {
		return nil, unrecognizedError{damage}
	}
	return file, err
}

// unrecognizedError reports a file that may be intact, but of another kind.
type unrecognizedError struct{ cause *store.CorruptError }

func (e unrecognizedError) Error() string {
	return e.cause.File + " is not a snapshot or a database, or its beginning is damaged; " +
		"if it is an archive or is encrypted, unpack or decrypt it first"
}

func (e unrecognizedError) Unwrap() error { return e.cause }

// checkUncompressed returns an error that names the decompressor if a file is compressed.
func checkUncompressed(path string) error {
	program, err := decompressorOf(path)
	if err == nil && program != "" {
		err = fmt.Errorf("%s is compressed; decompress it first: %s", path, program)
	}
	return err
}

// openForWriting opens a member's database, and locks out all other processes until release is
// called.
func (o *Options) openForWriting(
	ctx context.Context, at bootstrap.Options, how store.Options,
) (_ *store.File, release func() error, err error) {
	paths := at.Paths()
	if _, err := os.Stat(paths.Database); err != nil { // store.Open would create a missing file
		return nil, nil, err
	}
	old, err := lockMember(ctx, at, o.Timeout)
	if err != nil {
		return nil, nil, err
	}
	old.Release() // release the shared locks before taking exclusive ones
	unlock := func() error { return nil }
	if vfs.Exists(paths.Own) {
		lock, err := datadir.Acquire(paths.Own)
		if err != nil {
			return nil, nil, err
		}
		unlock = lock.Release
	}
	how.Timeout = cmp.Or(o.Timeout, math.MaxInt64)
	file, err := store.Open(paths.Database, how)
	if errors.Is(err, store.ErrLocked) {
		err = fmt.Errorf("%w: %s has %s open; stop it first", datadir.ErrHeld, datadir.HolderOf(paths.Database), paths.Database)
	}
	if err != nil {
		return nil, nil, errors.Join(err, unlock())
	}
	return file, func() error { return errors.Join(file.Close(), unlock()) }, nil
}

// decompressorOf returns the command that decompresses a file, or "" if the file is not compressed.
// A database starts with zero bytes, so it never matches a magic number.
func decompressorOf(path string) (program string, err error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	start := make([]byte, 4)
	if _, err := io.ReadFull(file, start); err != nil {
		return "", nil // store.Open diagnoses a short file
	}
	byMagic := map[string]string{
		"\x1f\x8b": "gunzip", "\x28\xb5\x2f\xfd": "unzstd", "\xfd7zX": "unxz", "BZh": "bunzip2", "PK\x03\x04": "unzip",
	}
	for begin, program := range byMagic {
		if strings.HasPrefix(string(start), begin) {
			return program, nil
		}
	}
	return "", nil
}
