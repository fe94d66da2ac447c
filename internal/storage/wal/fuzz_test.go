package wal

import (
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/testkit"
)

// FuzzOpen opens a log whose segment has random content. Open must either reject the log and change
// nothing, or return a log that can be appended to and opened again.
func FuzzOpen(f *testing.F) {
	m, _ := newTestLog(f)
	whole := readFile(f, m, segmentPath(f, m, 0))
	at := frameOffsets(f, m, segmentPath(f, m, 0))
	end := at[len(at)-1]
	f.Add(whole[:end])
	f.Add(whole[:end-5])
	f.Add(append(append([]byte{}, whole[:at[12]]...), make([]byte, 700)...))
	f.Add(append(append([]byte{}, whole[:at[10]]...), whole[at[11]:end]...))
	f.Add(whole[:at[3]])
	f.Fuzz(func(t *testing.T, b []byte) { checkOpen(t, b) })
}

// FuzzOpenRecords does the same with intact records in a random order: four bytes describe a
// record.
func FuzzOpenRecords(f *testing.F) {
	f.Add([]byte{2, 1, 1, 0, 2, 1, 2, 0, 3, 1, 2, 0, 5, 1, 2, 0, 2, 1, 3, 0})
	f.Add([]byte{2, 1, 1, 0, 2, 1, 2, 0, 5, 2, 9, 0, 3, 2, 9, 0, 2, 2, 10, 7, 2, 3, 10, 0})
	f.Add([]byte{2, 1, 1, 0, 3, 1, 1, 0, 5, 1, 7, 0, 2, 1, 2, 0, 4, 0, 0, 0, 1, 0, 0, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		e := &encoder{}
		e.addCRC()
		e.addIdentity(testID)
		testkit.Must(t, e.addSnapshot(Snapshot{}))
		for ; len(b) >= 4; b = b[4:] {
			term, index := uint64(b[1]), uint64(b[2])
			switch Kind(b[0] % 8) {
			case KindMetadata:
				e.addIdentity(Identity{testID.Member + term, testID.Cluster})
			case KindEntry:
				e.addEntry(entry(term, index, strings.Repeat(string(b[3:4]), int(b[3])*3)))
			case KindState:
				e.addState(State{term, uint64(b[3]), index})
			case KindCRC:
				e.addCRC()
			case KindSnapshot:
				testkit.Must(t, e.addSnapshot(Snapshot{index, term, testConf}))
			case 6: // a lost sector
				e.buf = append(e.buf, make([]byte, -len(e.buf)&(sectorSize-1))...)
				at := int(b[1]) * sectorSize % len(e.buf)
				clear(e.buf[at:min(at+sectorSize, len(e.buf))])
			case 7:
				e.addFrame(Kind(b[1]), b[2:4], nil)
			}
		}
		checkOpen(t, e.buf)
	})
}

func checkOpen(t *testing.T, b []byte) {
	m, o := inMemory(1 << 12)
	testkit.Must(t, m.Mkdir("/wal", 0o700))
	path := "/wal/" + segmentName(0, 0)
	writeFile(t, m, path, b)
	before := m.Ops()
	l, err := Open("/wal", o)
	if err != nil {
		if m.Ops() != before {
			t.Errorf("refused with %v, but changed: %v", err, m.Journal()[before:])
		}
		return
	}
	last, _ := l.LastIndex()
	if last == 1<<64-1 {
		return // nothing can follow
	}
	had, start := allEntries(t, l), l.Start()
	more := entry(1, last+1, "more")
	testkit.Must(t, l.Append(nil, []*raftpb.Entry{more}, true))
	testkit.Must(t, l.Close())
	l, err = Open("/wal", o)
	if err != nil {
		t.Fatalf("opened, appended to, and then refused: %v", err)
	}
	if got := allEntries(t, l); l.Start().Index != start.Index || !sameEntries(got, append(had, more)) {
		t.Errorf("start %d, entries %s; before start %d, %s", l.Start().Index, describe(got), start.Index, describe(had))
	}
	testkit.Must(t, l.Close())
}
