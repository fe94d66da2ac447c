package replica

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func setVersion(version string) *state.Request {
	return &state.Request{ClusterVersionSet: &membershippb.ClusterVersionSetRequest{Ver: version}}
}

// startBeforeDowngrade starts a member at cluster version 3.7 with a downgrade to 3.6 enabled.
func (h *testMember) startBeforeDowngrade(t *testing.T) *runningMember {
	h.options.FlushInterval = time.Hour // The snapshot must not wait for a periodic commit.
	r := h.start(t)
	enable := &state.Request{DowngradeInfoSet: &membershippb.DowngradeInfoSetRequest{Enabled: true, Ver: "3.6.0"}}
	testkit.Value(r.Propose(t.Context(), setVersion("3.7.0"), nil))(t)
	testkit.Value(r.Propose(t.Context(), enable, nil))(t)
	return r
}

// wantSnapshotFrom waits for a .snap file, stops the member, and checks that the WAL now starts at
// or after index.
func (h *testMember) wantSnapshotFrom(t *testing.T, r *runningMember, index uint64) {
	t.Helper()
	testkit.Eventually(t, "a snapshot is saved", func() bool {
		return len(testkit.Value(filepath.Glob(filepath.Join(h.snapDir(), "0*.snap")))(t)) > 0
	})
	r.close()
	testkit.Must(t, r.err)
	file, _, log := h.load(t)
	defer file.Close()
	defer log.Close()
	start := log.Start()
	if start.Index < index {
		t.Errorf("the WAL starts at entry %d, but entry %d lowered the version", start.Index, index)
	}
	testkit.Read(t, filepath.Join(h.snapDir(), fmt.Sprintf("%016x-%016x.snap", start.Term, start.Index)))
}

// Both versions are in the same commit here, as on a member that is catching up.
func TestLoweringTheClusterVersionSavesASnapshot(t *testing.T) {
	h := newTestMember(t)
	r := h.startBeforeDowngrade(t)
	testkit.Value(r.Propose(t.Context(), setVersion("3.6.0"), nil))(t)
	h.wantSnapshotFrom(t, r, r.View().Applied)
}

func TestStartupSavesTheDowngradeSnapshotThatACrashPrevented(t *testing.T) {
	h := newTestMember(t)
	r := h.startBeforeDowngrade(t)
	r.close()
	testkit.Must(t, r.err)

	// Write the entry to the WAL and commit it to the store, but save no snapshot.
	file, machine, log := h.load(t)
	index, term := machine.Applied()
	index++
	request := setVersion("3.6.0")
	data := testkit.Value(state.Encode(request, nil))(t)
	testkit.Must(t, log.Append(nil, []*raftpb.Entry{{Index: &index, Term: &term, Data: data}}, true))
	testkit.Must(t, machine.Apply(state.Entry{Index: index, Term: term, Request: request}).Err)
	testkit.Must(t, file.Commit(store.ConsistentIndex{Index: index, Term: term}, machine.TakeBatch()))
	testkit.Must(t, log.Close())
	testkit.Must(t, file.Close())

	h.wantSnapshotFrom(t, h.start(t), index)
}
