package store

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// DropCache removes the file's pages from the resident memory of the process. Open makes all of
// them resident when it validates the file. The kernel may keep them in its page cache. DropCache
// does nothing if Options.Mlock is set.
func (f *File) DropCache() error {
	if f.options.Mlock {
		return nil
	}
	r, err := f.newReader() // bbolt does not remap the file while a reader is open
	if err != nil {
		return err
	}
	return errors.Join(r.dropCache(), r.Close())
}

func (r *fileReader) dropCache() error {
	if r.file.options.Mlock {
		return nil
	}
	info := r.handle.db.Info()
	_, _, errno := unix.Syscall(unix.SYS_MADVISE, info.Data, uintptr(r.tx.Size()), unix.MADV_DONTNEED)
	if errno != 0 {
		return fmt.Errorf("drop cached pages of %s: %w", r.file.path, errno)
	}
	return nil
}
