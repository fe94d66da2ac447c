package bootstrap

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

const sentAt = 40 // the index of the leader's snapshot

// behind creates a lagging member with five entries, three of which are applied to the database.
func behind(t *testing.T) Options {
	t.Helper()
	o := singleMember(t.TempDir())
	runMember(t, o, 4, 3)
	put(t, o, store.Meta, state.StorageVersion, "3.7.0")
	return o
}

// send writes the leader's database, with the consistent index at, to the place where Receive
// stores it.
func send(t *testing.T, o Options, name string, at uint64) {
	t.Helper()
	from := singleMember(t.TempDir())
	runMember(t, from, 0, 0)
	f := testkit.Value(store.Open(from.Paths().Database, from.Store))(t)
	b := &store.Batch{}
	b.Put(store.Members, []byte("1234"), []byte(`{"id":4660,"peerURLs":["http://127.0.0.1:9"],"name":"sent"}`))
	b.Put(store.Meta, []byte(state.StorageVersion), []byte("3.7.0"))
	testkit.Must(t, errors.Join(f.Commit(store.ConsistentIndex{Index: at, Term: 5}, b), f.Close()))
	testkit.Must(t, os.Rename(from.Paths().Database, filepath.Join(o.Paths().Snap, name)))
}

// reset makes the WAL start after the leader's snapshot, as the appender does.
func reset(t *testing.T, o Options) {
	t.Helper()
	l := testkit.Value(wal.Open(o.Paths().Log, o.Log))(t)
	s := wal.Snapshot{Index: sentAt, Term: 5, ConfState: &raftpb.ConfState{Voters: []uint64{4660}}}
	testkit.Must(t, errors.Join(l.Reset(s, &raftpb.HardState{Term: new(uint64(5)), Vote: new(uint64), Commit: new(uint64(sentAt))}), l.Close()))
}

func receivedName(index uint64) string {
	return filepath.Base((&Options{}).Paths().ReceivedSnapshot(index))
}

// The test recreates the state that a crash leaves at each step of installing a snapshot from the
// leader.
func TestSnapshotInterruptedAnywhereIsRecovered(t *testing.T) {
	for _, c := range []struct {
		name    string
		crash   func(t *testing.T, o Options)
		applied uint64
		members string
		left    []string // received files that remain
	}{
		{"the image is half written", func(t *testing.T, o Options) {
			testkit.Must(t, os.WriteFile(filepath.Join(o.Paths().Snap, "tmp123"), []byte(strings.Repeat("x", 5000)), 0o600))
		}, 3, "", nil},
		{"the image has its name", func(t *testing.T, o Options) {
			send(t, o, receivedName(sentAt), sentAt)
		}, 3, "", nil},
		{"the log begins behind it", func(t *testing.T, o Options) {
			send(t, o, receivedName(sentAt), sentAt)
			reset(t, o)
		}, sentAt, "sent", nil},
		{"the log begins behind it and there was no database", func(t *testing.T, o Options) {
			send(t, o, receivedName(sentAt), sentAt)
			reset(t, o)
			testkit.Must(t, os.Remove(o.Paths().Database))
		}, sentAt, "sent", nil},
		{"it is the database", func(t *testing.T, o Options) {
			send(t, o, "db", sentAt)
			reset(t, o)
		}, sentAt, "sent", nil},
		{"an older one was never used", func(t *testing.T, o Options) {
			send(t, o, receivedName(2), 2)
			send(t, o, receivedName(3), 3)
		}, 3, "", nil},
		{"older and newer ones are there", func(t *testing.T, o Options) {
			send(t, o, receivedName(2), 2)
			send(t, o, receivedName(sentAt), sentAt)
			send(t, o, receivedName(sentAt+9), sentAt+9)
			send(t, o, "nothing.snap.db", 1)
			reset(t, o)
		}, sentAt, "sent", []string{"nothing.snap.db"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := behind(t)
			c.crash(t, o)
			for range 2 { // A second start gives the same result.
				m := testkit.Value(Open(t.Context(), o))(t)
				index, _ := m.Machine.Applied()
				if members := m.Machine.Members().Members(); index != c.applied || c.members == "" && len(members) > 0 || c.members != "" && (len(members) != 1 || members[0].Name != c.members) {
					t.Errorf("applied %d, want %d; members %v, want %q", index, c.applied, members, c.members)
				}
				if m.New {
					t.Error("it is new")
				}
				testkit.Must(t, m.Close())
				images := testkit.Value(filepath.Glob(filepath.Join(o.Paths().Snap, "*.snap.db")))(t)
				temps := testkit.Value(filepath.Glob(filepath.Join(o.Paths().Snap, "tmp*")))(t)
				var left []string
				for _, path := range append(images, temps...) {
					left = append(left, filepath.Base(path))
				}
				if strings.Join(left, " ") != strings.Join(c.left, " ") {
					t.Errorf("left over: %q, want %q", left, c.left)
				}
			}
		})
	}
}

// The joining member's WAL contains only the snapshot record.
func TestJoinerRecoversItsFirstSnapshot(t *testing.T) {
	o := joiner(t.TempDir(), running())
	m, err := Open(t.Context(), o)
	testkit.Must(t, err)
	testkit.Must(t, m.Close())
	send(t, o, receivedName(sentAt), sentAt)
	reset(t, o)
	o.Peers = nil
	m, err = Open(t.Context(), o)
	testkit.Must(t, err)
	defer m.Close()
	if index, _ := m.Machine.Applied(); index != sentAt || m.ID != 0x33 {
		t.Errorf("applied %d, member %s", index, m.ID)
	}
}

func TestSnapshotThatCannotBeRecoveredIsRejected(t *testing.T) {
	const remedy = "remove this member from its cluster and add it again with an empty directory"
	t.Run("it is not there", func(t *testing.T) {
		o := behind(t)
		reset(t, o)
		expectRejection(t, o, ErrInconsistent, "starts after entry 40", "ends at 3", receivedName(sentAt)+" is missing", "kvd member rejoin")
	})
	t.Run("it is cut short", func(t *testing.T) {
		o := behind(t)
		send(t, o, receivedName(sentAt), sentAt)
		testkit.Must(t, os.Truncate(o.Paths().ReceivedSnapshot(sentAt), int64(os.Getpagesize())))
		reset(t, o)
		expectRejection(t, o, nil, receivedName(sentAt), "is truncated", remedy)
	})
	t.Run("it is of another entry", func(t *testing.T) {
		o := behind(t)
		send(t, o, receivedName(sentAt), sentAt-1)
		reset(t, o)
		expectRejection(t, o, ErrInconsistent, receivedName(sentAt), "ends at entry 39", remedy)
	})
	t.Run("the log is gone", func(t *testing.T) {
		o := singleMember(t.TempDir())
		runMember(t, o, 0, 0)
		send(t, o, receivedName(sentAt), sentAt)
		testkit.Must(t, os.RemoveAll(o.Paths().Log))
		expectRejection(t, o, ErrInconsistent, receivedName(sentAt), "put the WAL back")
	})
}
