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
	m, err := f.newReader() // bbolt does not remap the file while a reader is open
	if err != nil {
		return err
	}
	return errors.Join(m.dropCache(), m.Close())
}

func (m *fileReader) dropCache() error {
	if m.file.options.Mlock {
		return nil
	}
	info := m.handle.db.Info()
	_, _, errno := unix.Syscall(unix.SYS_MADVISE, info.Data, uintptr(m.tx.Size()), unix.MADV_DONTNEED)
	if errno != 0 {
		return fmt.Errorf("drop cached pages of %s: %w", m.file.path, errno)
	}
	return nil
}
