// Package vfs is the file system interface of package wal. OS is the real file system; tests have
// one in memory, testkit/memfs. The interface has only what package wal needs.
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
	// Mkdir makes one directory; its parent must exist.
	Mkdir(dir string, perm os.FileMode) error
	// Remove removes a file or an empty directory.
	Remove(name string) error
	// Rename renames from to to, and replaces to if it exists. Both must be in the same directory.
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
	// NextData returns where something may have been written, from offset on: the first such
	// range, or an empty one at the end of the file. What lies between ranges reads as zeros.
	NextData(offset int64) (from, to int64, err error)
	Truncate(size int64) error
	// Allocate reserves space for size bytes, and extends the file with zeros to this size. It
	// never shortens the file.
	Allocate(size int64) error
	// Evict says that a range will hardly be read. The disk begins to write what it lacks of it, and
	// the rest leaves the kernel's cache. It is advice, and makes nothing durable.
	Evict(offset, size int64)
	// Datasync makes the content and size durable.
	Datasync() error
	// Sync makes the content, size and metadata durable.
	Sync() error
	// Lock locks the file exclusively, until Close. It returns ErrLocked at once if the file is
	// locked through another File, of any process. The file must be open for writing.
	Lock() error
}
