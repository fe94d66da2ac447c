// Package vfs defines the minimal file system interface that package wal needs. OS is the real file
// system, and testkit/memfs is an in-memory implementation for tests.
package vfs

import (
	"errors"
	"io"
	"os"
)

// ErrLocked is returned by File.Lock if the file is locked already.
var ErrLocked = errors.New("locked by another process")

// FS is a file system. Names are paths. Errors for missing and existing files match
// os.ErrNotExist and os.ErrExist. Any goroutine may call the methods.
type FS interface {
	// Open opens a file with os.O_… flags. If it creates the file, it uses perm.
	Open(name string, flag int, perm os.FileMode) (File, error)
	// Mkdir creates one directory. Its parent must exist.
	Mkdir(dir string, perm os.FileMode) error
	// Remove removes a file or an empty directory.
	Remove(name string) error
	// Rename renames a file, replacing the destination if it exists. Both names must be in the same
	// directory.
	Rename(from, to string) error
	// List returns the names in dir, sorted.
	List(dir string) ([]string, error)
	// SyncDir makes files and directories that were created, renamed or removed in dir durable.
	SyncDir(dir string) error
}

// File is an open file. Only one goroutine may use it at a time.
type File interface {
	io.ReaderAt
	io.WriterAt
	io.Closer // also unlocks the file
	Size() (int64, error)
	// NextData returns the first range at or after offset that may contain written data, or an
	// empty range at the end of the file. The gaps between such ranges read as zeros.
	NextData(offset int64) (from, to int64, err error)
	Truncate(size int64) error
	// Allocate reserves space for size bytes, and extends the file with zeros to this size. It
	// never shortens the file.
	Allocate(size int64) error
	// Evict advises the kernel that a range is unlikely to be read. The kernel starts writing back
	// the range's dirty pages, and drops its clean pages from the page cache. Evict makes nothing
	// durable.
	Evict(offset, size int64)
	// Datasync makes the content and size durable.
	Datasync() error
	// Sync makes the content, size and metadata durable.
	Sync() error
	// Lock locks the file exclusively until Close. It returns ErrLocked immediately if another
	// File, in any process, holds the lock. The file must be open for writing.
	Lock() error
}
