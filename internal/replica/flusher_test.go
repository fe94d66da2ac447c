package replica

import (
	"fmt"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

func TestLargeValuesAreCommittedInBatchesAndLeaveMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size, commits = 256 << 10, 3
		h := newTestMember(t)
		h.options.FlushBytes = 4 * size
		var committed atomic.Int64
		h.store.OnCommit = func(store.CommitTimes) { committed.Add(1) }
		r := h.start(t)
		r.mustPut("k", "v")
		testkit.Must(t, r.Flush(t.Context()))
		before := committed.Load()
		for range commits * minFlushRows {
			r.mustPut("k", string(make([]byte, size)))
			// The flush interval elapses before minFlushRows rows have accumulated.
			time.Sleep(r.options.FlushInterval / minFlushRows * 3 / 4)
		}
		if n := committed.Load() - before; n != commits {
			t.Errorf("%d commits, want %d", n, commits)
		}
		time.Sleep(r.options.Heartbeat)
		synctest.Wait()
		first, last := testkit.Value(r.log.FirstIndex())(t), testkit.Value(r.log.LastIndex())(t)
		if kept := int(last+1-first) * size; kept > singleMemberCatchupBytes {
			t.Errorf("the log keeps %d bytes in memory", kept)
		}
	})
}

// startPostponing starts a member that postpones small commits, as the daemon does by default.
func (h *testMember) startPostponing(t *testing.T) *runningMember {
	h.options.MaxFlushDelay = time.Second
	r := h.start(t)
	r.mustPut("k", "v")
	time.Sleep(time.Second)
	return r
}

const tricklePause = 7 * time.Millisecond

// trickleUntil puts small values until a condition holds, and returns how long that took.
func (r *runningMember) trickleUntil(holds func() bool) time.Duration {
	began := time.Now()
	for ; !holds() && time.Since(began) < time.Minute; time.Sleep(tricklePause) {
		r.mustPut("k", "v")
	}
	return time.Since(began)
}

func TestOnlySmallCommitsOfKeysArePostponed(t *testing.T) {
	const interval = 100 * time.Millisecond
	put := func(size int) *state.Request {
		return &state.Request{Put: &pb.PutRequest{Key: []byte("first"), Value: make([]byte, size)}}
	}
	for name, c := range map[string]struct {
		first *state.Request
		want  time.Duration
	}{
		"a small value":   {put(100), time.Second},
		"a large value":   {put(smallCommitBytes), interval},
		"a compaction":    {&state.Request{Compaction: &pb.CompactionRequest{Revision: 3}}, interval},
		"a role":          {&state.Request{AuthRoleAdd: &pb.AuthRoleAddRequest{Name: "app"}}, interval},
		"a bulk deletion": {&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}}, interval},
		"the membership":  {setVersion("3.7.0"), interval},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newTestMember(t).startPostponing(t)
				for i := range 100 {
					r.mustPut(fmt.Sprint("k", i), "v")
				}
				testkit.Value(r.Propose(t.Context(), c.first, nil))(t)
				first := r.View().Applied
				if took := r.trickleUntil(func() bool { return r.Status().Stored >= first }); took < c.want || took > c.want+tricklePause {
					t.Errorf("it was committed after %v, want %v", took, c.want)
				}
			})
		})
	}
}

func TestPostponedRowsCountAndSurviveACrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestMember(t)
		r := h.startPostponing(t)
		stored := r.Status().Stored
		const puts = 70
		r.trickleUntil(func() bool { return r.View().Applied == stored+puts })
		if r.Status().Stored != stored || r.Pending() < puts {
			t.Errorf("entry %d is stored and %d bytes count toward the quota, want entry %d and all puts", r.Status().Stored, r.Pending(), stored)
		}
		crashed := h.clone(t)

		time.Sleep(2 * r.options.FlushInterval)
		if s := r.Status(); s.Stored != s.Applied {
			t.Errorf("two intervals after the last put, the file has entry %d of %d", s.Stored, s.Applied)
		}
		if got, want := crashed.start(t).mustPut("k", "v"), r.mustPut("k", "v"); got != want {
			t.Errorf("the next revision after a crash is %d, want %d", got, want)
		}
	})
}

func TestCopiedFileAndReportedSizeLagByAtMostASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestMember(t)
		r := h.startPostponing(t)
		const valueBytes = smallCommitBytes / 2
		before := r.store.InUse()
		acknowledged := r.mustPut("first", string(make([]byte, valueBytes)))
		began := time.Now()
		r.trickleUntil(func() bool { return time.Since(began) > time.Second })
		synctest.Wait()

		if grown := r.store.InUse() - before; grown < valueBytes {
			t.Errorf("the reported size has grown by %d bytes, want at least %d", grown, valueBytes)
		}
		file, machine, log := h.clone(t).load(t) // This replays no entry.
		defer file.Close()
		defer log.Close()
		if got := machine.View().Keys.Revision(); got < acknowledged {
			t.Errorf("a copy of the file is at revision %d, want at least %d", got, acknowledged)
		}
	})
}

func TestFaultyDatabaseIsDetectedWhileCommitsArePostponed(t *testing.T) {
	for name, c := range map[string]struct {
		commit, within time.Duration
		holds          func(DiskCondition) bool
	}{
		"slow": {150 * time.Millisecond, 5500 * time.Millisecond, func(d DiskCondition) bool { return d.Slow }},
		"hung": {20 * time.Second, 11200 * time.Millisecond, func(d DiskCondition) bool { return d.Hung > 0 }},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h := newTestMember(t)
				h.options.Heartbeat, h.options.Election = 100*time.Millisecond, time.Second
				var delay atomic.Int64
				h.store.OnCommit = func(store.CommitTimes) { time.Sleep(time.Duration(delay.Load())) }
				r := h.startPostponing(t)
				delay.Store(int64(c.commit))
				defer delay.Store(0)
				if took := r.trickleUntil(func() bool { return c.holds(r.Status().Condition.Database) }); took > c.within {
					t.Errorf("the symptom took %v, want at most %v", took, c.within)
				}
			})
		})
	}
}

func TestSlowDatabaseStaysSlowDespiteSomeFastCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newTestMember(t)
		h.options.Heartbeat, h.options.Election = 100*time.Millisecond, time.Second
		commits := 0
		h.store.OnCommit = func(store.CommitTimes) {
			commits++
			if commits%5 > 1 {
				time.Sleep(200 * time.Millisecond)
			}
		}
		r := h.startPostponing(t)
		r.trickleUntil(func() bool { return r.Status().Condition.Database.Slow })
		if took := r.trickleUntil(func() bool { return !r.Status().Condition.Database.Slow }); took < time.Minute {
			t.Errorf("the symptom ended after %v", took)
		}
	})
}

func TestBuffersFitTheirProposals(t *testing.T) {
	var bs buffers
	for _, size := range []int{1 << 20, 100, 1 << 20, 10 << 10, smallBuffer - headerBytes, 0, 1 << 20} {
		b := bs.get(size)
		if room := cap(b.data); room < size+headerBytes || room > max(3*size, smallBuffer) {
			t.Errorf("a request of %d bytes gets a buffer of %d", size, room)
		}
		bs.put([]proposal{{from: b}, {}})
	}
}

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

func TestABacklogIsAppliedInBatchesOfPendingBytes(t *testing.T) {
	const valueBytes = 1000
	for _, role := range []string{"follower", "leader"} {
		synctest.Test(t, func(t *testing.T) {
			_, _, members := startCluster(t, 3, func(h *testMember) {
				h.options.FlushBytes, h.options.PendingBytes = valueBytes, 4*valueBytes
				h.publish = func(_ *mvcc.View, _ int64, events []*mvcc.Event) {
					if len(events) > 4 {
						t.Errorf("%s: a batch has %d entries", role, len(events))
					}
				}
			})
			writer, stalled := leaderOf(t, members)
			writer.mustPut("k", "v")
			if role == "leader" {
				writer, stalled = stalled, writer
			}
			end := blockFlusher(stalled)
			for range 100 {
				writer.mustPut("k", string(make([]byte, valueBytes)))
			}
			synctest.Wait()
			close(end)
			synctest.Wait() // No tick passes, so the applier's reports must wake the loop.
			if got, want := stalled.Status().Applied, writer.Status().Applied; got != want {
				t.Errorf("the %s has applied %d of %d entries", role, got, want)
			}
		})
	}
}

func TestDatabaseCommitIsTimedWhileItRuns(t *testing.T) {
	var delay atomic.Int64
	h := newTestMember(t)
	h.store.OnCommit = func(store.CommitTimes) { time.Sleep(time.Duration(delay.Swap(0))) }
	inFakeTime(t, h, func(t *testing.T, r *runningMember) {
		r.mustPut("k", "v")
		testkit.Must(t, r.Flush(t.Context()))
		delay.Store(int64(time.Second))
		r.mustPut("k", "v")
		testkit.Must(t, r.Flush(t.Context()))
		time.Sleep(2 * r.options.Heartbeat)
		if got := r.Status().Condition.Database; got.Latency != time.Second {
			t.Errorf("got %+v, want a latency of 1s", got)
		}
	})
}
