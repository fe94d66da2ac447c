package wal

import (
	"bytes"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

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
