package wal

import (
	"bytes"
	"os"
	"syscall"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/storage/vfs"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

// chunkFS counts the writes and syncs of files, and fails one of the writes.
type chunkFS struct {
	vfs.FS
	writes, syncs, bytes int
	failing              int // the number of the write that fails, or 0
}

func (p *chunkFS) Open(name string, flag int, perm os.FileMode) (vfs.File, error) {
	file, err := p.FS.Open(name, flag, perm)
	return chunkFile{file, p}, err
}

type chunkFile struct {
	vfs.File
	fs *chunkFS
}

func (f chunkFile) WriteAt(b []byte, at int64) (int, error) {
	if f.fs.writes++; f.fs.writes == f.fs.failing {
		return 0, syscall.ENOSPC
	}
	f.fs.bytes += len(b)
	return f.File.WriteAt(b, at)
}

func (f chunkFile) Datasync() error {
	f.fs.syncs++
	return f.File.Datasync()
}

// largeBatch opens a log with one small entry, and returns entries to follow it, each of which fills a piece.
func largeBatch(t *testing.T) (*Log, Options, *chunkFS, []*raftpb.Entry) {
	m, o := inMemory(16 * chunkBytes)
	files := &chunkFS{FS: m}
	o.Files = files
	l := testkit.Value(Create("/wal", testID, o))(t)
	testkit.Must(t, l.Append(hardState(1, 1, 0), makeEntries(1, 1, 1), true))
	var batch []*raftpb.Entry
	for i := range uint64(4) {
		batch = append(batch, entry(1, 2+i, string(bytes.Repeat([]byte{'a' + byte(i)}, chunkBytes))))
	}
	files.writes, files.syncs, files.bytes = 0, 0, 0
	return l, o, files, batch
}

func TestLargeBatchIsWrittenInChunksAndSyncedOnce(t *testing.T) {
	for name, state := range map[string]*raftpb.HardState{"a piece is last": nil, "a hard state is last": hardState(1, 1, 1)} {
		t.Run(name, func(t *testing.T) {
			l, o, files, batch := largeBatch(t)
			testkit.Must(t, l.Append(state, batch, true))
			if files.syncs != 1 || files.bytes > len(batch)*(chunkBytes+100) || cap(l.encoder.buf) > 2*chunkBytes {
				t.Errorf("%d syncs, %d bytes written, a buffer of %d", files.syncs, files.bytes, cap(l.encoder.buf))
			}
			testkit.Must(t, l.Append(nil, makeEntries(1, 6, 7), true))
			want := allEntries(t, l)
			testkit.Must(t, l.Close())
			l = testkit.Value(Open("/wal", o))(t)
			defer l.Close()
			if got := allEntries(t, l); len(got) != 7 || !sameEntries(got, want) {
				t.Errorf("the log has %s; want %s", describe(got), describe(want))
			}
		})
	}
}

func TestFailedChunkDiscardsWholeBatch(t *testing.T) {
	l, o, files, batch := largeBatch(t)
	files.failing = 3
	if l.Append(nil, batch, true) == nil {
		t.Fatal("the batch was acknowledged")
	}
	l.Close()
	l = testkit.Value(Open("/wal", o))(t)
	defer l.Close()
	if got := allEntries(t, l); !sameEntries(got, makeEntries(1, 1, 1)) {
		t.Errorf("the log has %s; want only the first entry", describe(got))
	}
}

// TestZerosAheadKeepMostBatchesOutOfUnwrittenSpace checks that few batches reach space that has never been written, because those
// make the file system write its journal. It also checks that a log with zeros ahead can be opened
// and continued.
func TestZerosAheadKeepMostBatchesOutOfUnwrittenSpace(t *testing.T) {
	m, o := inMemory(4 * zeroBytes)
	l := testkit.Value(Create("/wal", testID, o))(t)
	const batches = 600
	reached, slow := int64(0), 0
	data := string(bytes.Repeat([]byte("x"), 1000))
	for i := range uint64(batches) {
		if i == batches/2 {
			testkit.Must(t, l.Close())
			l = testkit.Value(Open("/wal", o))(t)
		}
		testkit.Must(t, l.Append(nil, []*raftpb.Entry{entry(1, i+1, data)}, true))
	}
	for _, op := range m.Journal() {
		if end := op.Off + int64(len(op.Data)); op.Kind == memfs.Write && end > reached {
			reached = end
			slow++
		}
	}
	if want := batches*1000/zeroBytes + 2; slow > want {
		t.Errorf("%d of %d batches were written to new space; want %d at most", slow, batches, want)
	}
	testkit.Must(t, l.Close())
	l = testkit.Value(Open("/wal", o))(t)
	if got := allEntries(t, l); len(got) != batches || string(got[batches-1].Data) != data {
		t.Errorf("the log has %d entries; want %d", len(got), batches)
	}
	testkit.Must(t, l.Close())
}
