package step

import (
	"os"
	"strings"

	"kvd/internal/storage/vfs"
	"kvd/internal/testkit/memfs"
)

// disk is a member's file system, which can crash. A separate goroutine preallocates the WAL's
// spare segment at an unpredictable time, so that segment is kept apart and does not appear in the
// journal. Runs are too short to need it.
type disk struct {
	*memfs.Mem
	spare *memfs.Mem
	lies  bool // an injected bug: syncs have no effect
}

func newDisk() *disk {
	d := &disk{Mem: memfs.NewMem(), spare: memfs.NewMem()}
	for _, files := range []*memfs.Mem{d.Mem, d.spare} {
		must(files.Mkdir("/m", 0o700))
		must(files.SyncDir("/"))
		must(files.Mkdir(walDir, 0o700))
		must(files.SyncDir("/m"))
	}
	must(d.Remove(walDir)) // The WAL creates it.
	must(d.SyncDir("/m"))
	return d
}

// crashed returns the disk after a power failure at the given operation.
func (d *disk) crashed(w *world, at int) *disk {
	how := []memfs.CrashMode{memfs.Lost, memfs.Kept, memfs.Torn}[w.random.IntN(3)]
	fresh := newDisk()
	fresh.Mem, fresh.lies = d.Crash(at, how, w.random), d.lies
	return fresh
}

// Open implements vfs.FS.
func (d *disk) Open(name string, flag int, perm os.FileMode) (vfs.File, error) {
	if strings.HasSuffix(name, "/0.tmp") {
		f, err := d.spare.Open(name, flag, perm)
		return unallocated{f}, err
	}
	f, err := d.Mem.Open(name, flag, perm)
	if err == nil && d.lies {
		f = nonSyncingFile{f}
	}
	return f, err
}

// Remove implements vfs.FS.
func (d *disk) Remove(name string) error {
	if strings.HasSuffix(name, "/0.tmp") {
		return d.spare.Remove(name)
	}
	return d.Mem.Remove(name)
}

// unallocated is a file that is never written, so allocating it would be wasted work.
type unallocated struct{ vfs.File }

func (unallocated) Allocate(int64) error { return nil }

type nonSyncingFile struct{ vfs.File }

func (nonSyncingFile) Datasync() error { return nil }
