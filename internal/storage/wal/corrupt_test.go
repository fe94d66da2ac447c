package wal

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

// TestCorruptionIsRejected checks that Open reports damage that no crash can cause, and changes nothing.
func TestCorruptionIsRejected(t *testing.T) {
	for _, c := range []struct {
		name string
		make func(t *testing.T, m *memfs.Mem)
		file string // in the error
		text string
	}{
		{"segment missing in the middle", func(t *testing.T, m *memfs.Mem) {
			testkit.Must(t, m.Remove(segmentPath(t, m, 2)))
		}, "/wal", "segment 0000000000000002-….wal is missing between 0000000000000001-000000000000000b.wal and 0000000000000003-000000000000001f.wal"},
		{"oldest segment missing", func(t *testing.T, m *memfs.Mem) {
			testkit.Must(t, m.Remove(segmentPath(t, m, 0)))
		}, "/wal", "no valid snapshot record"},
		{"bit rot in an older segment", func(t *testing.T, m *memfs.Mem) {
			editFile(t, m, segmentPath(t, m, 1), func(b []byte) []byte { b[300] ^= 4; return b })
		}, "0000000000000001-", "CRC mismatch in entry record"},
		{"older segment cut", func(t *testing.T, m *memfs.Mem) {
			editFile(t, m, segmentPath(t, m, 1), func(b []byte) []byte { return b[:len(b)-3] })
		}, "0000000000000001-", "past the end of the file"},
		{"older segment cut at a frame", func(t *testing.T, m *memfs.Mem) {
			path := segmentPath(t, m, 1)
			at := frameOffsets(t, m, path)
			editFile(t, m, path, func(b []byte) []byte { return b[:at[len(at)-2]] })
		}, "0000000000000002-", "records are missing"},
		{"last segment empty", func(t *testing.T, m *memfs.Mem) {
			editFile(t, m, segmentPath(t, m, -1), func([]byte) []byte { return nil })
		}, "0000000000000004-", "no intact record"},
		{"segment of another log", func(t *testing.T, m *memfs.Mem) {
			rewriteSegment(t, m, segmentPath(t, m, 1), func(e *encoder, r Record) {
				if r.Kind == KindMetadata {
					r.Identity.Cluster++
				}
				e.addRecord(t, r)
			})
		}, "0000000000000001-", "another member or cluster"},
		{"unknown record", func(t *testing.T, m *memfs.Mem) {
			rewriteSegment(t, m, segmentPath(t, m, -1), func(e *encoder, r Record) {
				e.addRecord(t, r)
				if r.Kind == KindMetadata {
					e.addFrame(9, []byte("from the future"), nil)
				}
			})
		}, "0000000000000004-", "unknown kind 9"},
		{"gap between entries", func(t *testing.T, m *memfs.Mem) {
			rewriteSegment(t, m, segmentPath(t, m, -1), func(e *encoder, r Record) {
				if r.Kind == KindEntry {
					r.Entry.Index = new(r.Entry.GetIndex() + 1)
				}
				e.addRecord(t, r)
			})
		}, "0000000000000004-", "are missing"},
		{"commit index without its entries", func(t *testing.T, m *memfs.Mem) {
			rewriteSegment(t, m, segmentPath(t, m, -1), func(e *encoder, r Record) {
				if r.Kind == KindState {
					r.State.Commit += 100
				}
				e.addRecord(t, r)
			})
		}, "/wal", "were committed"},
		{"snapshot of another term", func(t *testing.T, m *memfs.Mem) {
			rewriteSegment(t, m, segmentPath(t, m, -1), func(e *encoder, r Record) {
				e.addRecord(t, r)
				if r.Kind == KindMetadata {
					testkit.Must(t, e.addSnapshot(Snapshot{30, 1, testConf}))
					testkit.Must(t, e.addSnapshot(Snapshot{30, 2, testConf}))
				}
			})
		}, "0000000000000004-", "has term 1, not 2"},
	} {
		t.Run(c.name, func(t *testing.T) {
			m, o := newSegmentedLog(t)
			c.make(t, m)
			before := m.Ops()
			_, err := Open("/wal", o)
			var corrupt *CorruptError
			if !errors.As(err, &corrupt) {
				t.Fatalf("error %v", err)
			}
			if !strings.Contains(corrupt.File, c.file) || !strings.Contains(corrupt.Reason, c.text) || corrupt.Remedy == "" {
				t.Errorf("error %v", err)
			}
			if m.Ops() != before {
				t.Errorf("the log was changed: %v", m.Journal()[before:])
			}
		})
	}
}

// rewriteSegment replaces the records of a segment, with matching CRCs.
func rewriteSegment(t *testing.T, m *memfs.Mem, path string, put func(e *encoder, r Record)) {
	t.Helper()
	e := &encoder{}
	f := testkit.Value(m.Open(path, 0, 0))(t)
	in := testkit.Value(newReader(f, path, nil))(t)
	for {
		rec, err := in.next()
		if err != nil {
			break
		}
		r := testkit.Value(rec.export(path))(t)
		if r.Kind == KindCRC {
			e.crc = r.CRC
		}
		put(e, r)
	}
	testkit.Must(t, f.Close())
	editFile(t, m, path, func(b []byte) []byte { clear(b); return append(e.buf, b[min(len(e.buf), len(b)):]...) })
}

func (e *encoder) addRecord(t *testing.T, r Record) {
	switch r.Kind {
	case KindCRC:
		e.addCRC()
	case KindMetadata:
		e.addIdentity(r.Identity)
	case KindEntry:
		e.addEntry(r.Entry)
	case KindState:
		e.addState(r.State)
	case KindSnapshot:
		testkit.Must(t, e.addSnapshot(r.Snapshot))
	}
}

// TestOpenWithFlippedBitKeepsEntries flips single bits. Open must either reject the log or find all
// entries, and must never mistake the damage for a torn write.
func TestOpenWithFlippedBitKeepsEntries(t *testing.T) {
	testkit.Slow(t)
	m, o := newTestLog(t)
	path := segmentPath(t, m, 0)
	whole := readFile(t, m, path)
	at := frameOffsets(t, m, path)
	refused := 0
	for i := range at[len(at)-1] {
		for _, bit := range []int64{i % 8, (i*5 + 3) % 8} {
			b := slices.Clone(whole)
			b[i] ^= 1 << bit
			writeFile(t, m, path, b)
			l, err := Open("/wal", o)
			if _, ok := errors.AsType[*CorruptError](err); ok {
				refused++
				continue
			}
			if err != nil {
				t.Fatalf("bit %d of byte %d: %v", bit, i, err)
			}
			if last, _ := l.LastIndex(); last != 12 {
				t.Fatalf("bit %d of byte %d: the log ends at %d", bit, i, last)
			}
			testkit.Must(t, l.Close())
		}
	}
	if flips := int(at[len(at)-1]) * 2; refused < flips*9/10 {
		t.Errorf("rejected %d of %d", refused, flips)
	}
}

// TestOpenRejectsBitRotInZeros damages entries that contain only zeros, which look like lost
// sectors. Open must not mistake the damage for a torn write, because later entries follow.
func TestOpenRejectsBitRotInZeros(t *testing.T) {
	m, o := inMemory(1 << 16)
	l := testkit.Value(Create("/wal", testID, o))(t)
	for i := uint64(1); i <= 4; i++ {
		testkit.Must(t, l.Append(hardState(1, 1, i-1), []*raftpb.Entry{entry(1, i, strings.Repeat("\x00", 4000))}, true))
	}
	testkit.Must(t, l.Close())
	path := segmentPath(t, m, 0)
	at := frameOffsets(t, m, path)
	whole := readFile(t, m, path)
	for i := 3; i < len(at)-5; i++ { // not the last batches
		if at[i+1]-at[i] < 4000 {
			continue
		}
		for name, change := range map[string]func(b []byte){
			"rot":                func(b []byte) { b[at[i]+600] = 1 },
			"rotten length":      func(b []byte) { b[at[i]+2]++ },
			"sector lost inside": func(b []byte) { clear(b[at[i]&^511 : at[i]&^511+1024]) },
		} {
			b := slices.Clone(whole)
			change(b)
			writeFile(t, m, path, b)
			_, err := Open("/wal", o)
			if _, ok := errors.AsType[*CorruptError](err); !ok {
				t.Errorf("%s in the frame at %d: %v", name, at[i], err)
			}
		}
	}
}

// TestOpenRejectsLostLengthWord clears a length word at the start of a sector. A single flipped bit
// can do that if the record's size is a power of two. The rest of the sector is intact, so this is
// not a torn write.
func TestOpenRejectsLostLengthWord(t *testing.T) {
	m, o := inMemory(1 << 14)
	l := testkit.Value(Create("/wal", testID, o))(t)
	index := uint64(1)
	for ; l.offset%sectorSize != 0; index++ {
		testkit.Must(t, l.Append(nil, []*raftpb.Entry{entry(1, index, "")}, true))
	}
	at := l.offset
	testkit.Must(t, l.Append(nil, makeEntries(1, index, index), true))
	testkit.Must(t, l.Close())
	editFile(t, m, segmentPath(t, m, 0), func(b []byte) []byte { clear(b[at : at+lengthSize]); return b })
	_, err := Open("/wal", o)
	if _, ok := errors.AsType[*CorruptError](err); !ok {
		t.Errorf("an acknowledged entry is gone, and the error is %v", err)
	}
}
