package wal

import (
	"os"
	"testing"

	"kvd/internal/storage/vfs"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

// meter counts the bytes that are read from files.
type meter struct {
	vfs.FS
	read int
}

func (m *meter) Open(name string, flag int, perm os.FileMode) (vfs.File, error) {
	file, err := m.FS.Open(name, flag, perm)
	return meteredFile{file, m}, err
}

type meteredFile struct {
	vfs.File
	meter *meter
}

func (f meteredFile) ReadAt(p []byte, at int64) (int, error) {
	n, err := f.File.ReadAt(p, at)
	f.meter.read += n
	return n, err
}

func TestOpenSkipsUnwrittenPreallocatedSpace(t *testing.T) {
	files := &meter{FS: memfs.NewMem()}
	o := Options{Files: files, SegmentBytes: 8 << 20}
	l, err := Create("log", Identity{Member: 1, Cluster: 2}, o)
	testkit.Must(t, err)
	testkit.Must(t, l.Close())
	files.read = 0
	if l, err = Open("log", o); err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if files.read > 2*readAhead {
		t.Errorf("%d bytes were read", files.read)
	}
}
