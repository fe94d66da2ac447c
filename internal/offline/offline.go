// Package offline is what can be done to the files of a member that does not
// run: report what a snapshot holds, hash its keys, check log and database,
// rewrite the database, show the log. It starts no member and serves no client;
// that is bootstrap's and daemon's.
//
// Files come from anywhere, so nothing in them is trusted: whatever they hold,
// the answer is a result or a diagnosis. A file that a process has open is
// refused.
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
	"kvd/internal/datadir"
	"kvd/internal/store"
)

// Options are common to all that opens files.
type Options struct {
	// Timeout is how long to wait for another process to let go of a file. 0:
	// for ever.
	Timeout time.Duration
	// Progress is called with how far a long work is: done of total, in the unit that
	// what names. May be nil.
	Progress func(what string, done, total int64)
}

func (o *Options) progress(what string, done, total int64) {
	if o.Progress != nil {
		o.Progress(what, done, total)
	}
}

// dropEvery is how many bytes are read of a database before its pages are let
// go of: a file of any size is read within a bounded part of the memory.
const dropEvery = 64 << 20

var errEmpty = errors.New("is empty")

// open opens a database to be read. A file that is not there is not made.
func (o *Options) open(ctx context.Context, path string) (file *store.File, err error) {
	info, err := os.Stat(path)
	switch {
	case err != nil:
		return nil, err
	case !info.Mode().IsRegular():
		return nil, fmt.Errorf("%s is not a file", path)
	case info.Size() == 0:
		return nil, fmt.Errorf("%s %w; nothing can be had from it: take another one, or see whether the disk was full", path, errEmpty)
	}
	program, err := decompressorOf(path)
	switch {
	case err != nil:
		return nil, err
	case program != "":
		return nil, fmt.Errorf("%s is compressed; unpack it first: %s", path, program)
	}
	err = await(ctx, o.Timeout, store.ErrLocked, func() error {
		file, err = store.Open(path, store.Options{ReadOnly: true, Timeout: 1, OnCopyProgress: func(done, total int64) {
			o.progress("copying the database", done, total)
		}})
		return err
	})
	if errors.Is(err, store.ErrLocked) {
		return nil, fmt.Errorf("%w: %s has %s open; stop it first, or work on a snapshot (kvctl snapshot save)",
			datadir.ErrHeld, datadir.HolderOf(path), path)
	}
	return file, err
}

// openForWriting opens a member's database, and keeps all other processes out until release.
func (o *Options) openForWriting(ctx context.Context, at bootstrap.Options, how store.Options) (_ *store.File, release func() error, err error) {
	paths := at.Paths()
	if _, err := os.Stat(paths.Database); err != nil { // or it would be made
		return nil, nil, err
	}
	old, err := lockMember(ctx, at, o.Timeout)
	if err != nil {
		return nil, nil, err
	}
	old.Release() // of the shared locks; the following ones are exclusive
	unlock := func() error { return nil }
	if _, err := os.Stat(paths.Own); err == nil {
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

// decompressorOf returns the program that unpacks a file; empty if it is not packed. A database begins with
// zeros.
func decompressorOf(path string) (program string, err error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	start := make([]byte, 4)
	if _, err := io.ReadFull(file, start); err != nil {
		return "", nil //nolint:nilerr // whatever opens it says what it is
	}
	for begin, program := range map[string]string{"\x1f\x8b": "gunzip", "\x28\xb5\x2f\xfd": "unzstd", "\xfd7zX": "unxz", "BZh": "bunzip2"} {
		if strings.HasPrefix(string(start), begin) {
			return program, nil
		}
	}
	return "", nil
}
