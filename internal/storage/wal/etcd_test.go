package wal

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"kvd/internal/storage/vfs"
	"kvd/internal/testkit"
)

var update = flag.Bool("update", false, "rewrite the golden files")

// TestOpenEtcdLog opens logs that etcd 3.7.3 has written: "fresh" after six puts and a kill,
// "snapshots" later, with a snapshot every ten entries, and "segments" after more than 64 MB.
func TestOpenEtcdLog(t *testing.T) {
	for _, c := range []struct {
		name               string
		start, first, last uint64
		term, commit       uint64
	}{
		{"fresh", 0, 1, 11, 2, 10},
		{"snapshots", 46, 47, 46, 3, 46},
		{"segments", 101, 102, 103, 4, 103},
	} {
		t.Run(c.name, func(t *testing.T) {
			l := testkit.Value(Open(unpackTestdata(t, c.name), Options{}))(t)
			defer l.Close()
			hs, _, _ := l.InitialState()
			first, _ := l.FirstIndex()
			last, _ := l.LastIndex()
			if l.Start().Index != c.start || first != c.first || last != c.last || hs.GetTerm() != c.term || hs.GetCommit() != c.commit {
				t.Errorf("start %d, entries %d to %d, state %v; want %+v", l.Start().Index, first, last, hs, c)
			}
			if l.Identity().Member == 0 || l.Identity().Cluster == 0 || hs.GetVote() != l.Identity().Member {
				t.Errorf("identity %x, vote %x", l.Identity(), hs.GetVote())
			}
			if c.start > 0 && len(l.Start().ConfState.GetVoters()) != 1 {
				t.Errorf("conf state %v", l.Start().ConfState)
			}
		})
	}
}

// TestEncoderWritesSameBytesAsEtcd encodes the records of etcd's logs again.
func TestEncoderWritesSameBytesAsEtcd(t *testing.T) {
	testkit.Slow(t)
	for _, name := range []string{"fresh", "snapshots", "segments"} {
		dir := unpackTestdata(t, name)
		segments, _, err := listSegments(vfs.OS{}, dir)
		testkit.Must(t, err)
		enc := &encoder{}
		for _, s := range segments {
			want := testkit.Value(os.ReadFile(s.path))(t)
			enc.buf = slices.Grow(enc.buf[:0], len(want))
			err := Dump(dir, func(r Record) error {
				if r.File != filepath.Base(s.path) {
					return nil
				}
				enc.addRecord(t, r)
				return nil
			})
			testkit.Must(t, err)
			if !bytes.Equal(enc.buf, want) {
				t.Errorf("%s: %s differs", name, filepath.Base(s.path))
			}
		}
	}
}

func TestCreateWritesSameHeaderAsEtcd(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "wal")
	etcd := unpackTestdata(t, "fresh")
	theirs := testkit.Value(Open(etcd, Options{}))(t)
	id := theirs.Identity()
	testkit.Must(t, theirs.Close())
	l := testkit.Value(Create(dir, id, Options{}))(t)
	testkit.Must(t, l.Close())
	name := segmentName(0, 0)
	ours := testkit.Value(os.ReadFile(filepath.Join(dir, name)))(t)
	if len(ours) != 64_000_000 {
		t.Errorf("the segment has %d bytes", len(ours))
	}
	first := []byte{4, 0, 0, 0, 0, 0, 0, 0x84, 0x08, 0x04, 0x10, 0, 0, 0, 0, 0}
	if !bytes.HasPrefix(ours, first) {
		t.Errorf("first frame % x", ours[:16])
	}
	n := usedBytes(t, vfs.OS{}, filepath.Join(dir, name))
	if want := testkit.Value(os.ReadFile(filepath.Join(etcd, name)))(t); !bytes.Equal(ours[:n], want[:n]) {
		t.Errorf("headers differ:\n% x\n% x", ours[:n], want[:n])
	}
	for path, mode := range map[string]os.FileMode{dir: 0o700 | os.ModeDir, filepath.Join(dir, name): 0o600} {
		if info := testkit.Value(os.Stat(path))(t); info.Mode() != mode {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
	}
}

func TestDumpEtcdLog(t *testing.T) {
	var b strings.Builder
	dir := unpackTestdata(t, "snapshots")
	testkit.Must(t, Dump(dir, func(r Record) error {
		fmt.Fprintf(&b, "%5d %08x %v", r.Offset, r.CRC, r.Kind)
		switch r.Kind {
		case KindMetadata:
			fmt.Fprintf(&b, " member %x cluster %x", r.Identity.Member, r.Identity.Cluster)
		case KindEntry:
			fmt.Fprintf(&b, " %d/%d %v %q", r.Entry.GetIndex(), r.Entry.GetTerm(), r.Entry.GetType(), r.Entry.GetData())
		case KindState:
			fmt.Fprintf(&b, " term %d vote %x commit %d", r.State.Term, r.State.Vote, r.State.Commit)
		case KindSnapshot:
			fmt.Fprintf(&b, " %d/%d voters %x", r.Snapshot.Index, r.Snapshot.Term, r.Snapshot.ConfState.GetVoters())
		}
		b.WriteByte('\n')
		return nil
	}))
	golden := filepath.Join("testdata", "etcd-3.7.3", "snapshots", "dump.golden")
	if *update {
		testkit.Must(t, os.WriteFile(golden, []byte(b.String()), 0o600))
	}
	if want := testkit.Value(os.ReadFile(golden))(t); b.String() != string(want) {
		t.Errorf("the dump differs from %s:\n%s", golden, b.String())
	}
}

func TestAppendToEtcdLog(t *testing.T) {
	dir := unpackTestdata(t, "segments")
	l := testkit.Value(Open(dir, Options{}))(t)
	last, _ := l.LastIndex()
	term := testkit.Value(l.Term(last))(t)
	more := makeEntries(term, last+1, last+5)
	testkit.Must(t, l.Append(hardState(term, 1, last+5), more, true))
	testkit.Must(t, l.MarkSnapshot(Snapshot{Index: last + 3, Term: term, ConfState: testConf}))
	testkit.Must(t, l.Close())
	l = testkit.Value(Open(dir, Options{}))(t)
	defer l.Close()
	if l.Start().Index != last+3 || !sameEntries(allEntries(t, l), more[3:]) {
		t.Errorf("start %+v, entries %s", l.Start(), describe(allEntries(t, l)))
	}
}

func TestWriteSnapLikeEtcd(t *testing.T) {
	const name = "0000000000000003-000000000000002e.snap"
	want := testkit.Value(os.ReadFile(filepath.Join("testdata", "etcd-3.7.3", name)))(t)
	_, _, n := protowire.ConsumeField(want)
	_, _, tag := protowire.ConsumeTag(want[n:])
	data, _ := protowire.ConsumeBytes(want[n+tag:])
	s := &raftpb.Snapshot{}
	testkit.Must(t, proto.Unmarshal(data, s))
	dir := t.TempDir()
	testkit.Must(t, WriteSnap(dir, s))
	got := testkit.Value(os.ReadFile(filepath.Join(dir, name)))(t)
	if !bytes.Equal(got, want) {
		t.Errorf("%d bytes differ from etcd's %d", len(got), len(want))
	}
	if names := testkit.Value(vfs.OS{}.List(dir))(t); len(names) != 1 {
		t.Errorf("left behind: %q", names)
	}
}

func TestPurgeSnapsKeepsNewest(t *testing.T) {
	dir := t.TempDir()
	for i := range 4 {
		for _, name := range []string{"0000000000000002-%016x.snap", "%016x.snap.db"} {
			testkit.Must(t, os.WriteFile(filepath.Join(dir, fmt.Sprintf(name, i*9)), nil, 0o600))
		}
	}
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "db"), nil, 0o600))
	testkit.Must(t, PurgeSnaps(dir, 2, 9))
	want := "0000000000000002-0000000000000012.snap 0000000000000002-000000000000001b.snap " +
		"0000000000000012.snap.db 000000000000001b.snap.db db"
	if names := testkit.Value(vfs.OS{}.List(dir))(t); strings.Join(names, " ") != want {
		t.Errorf("left: %q", names)
	}
}
