package replica

import (
	"errors"
	"fmt"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

// inAppender reports whether it is called from the appender's goroutine.
func inAppender() bool { return strings.Contains(string(debug.Stack()), "(*appender).run") }

// appliedByTheAppender returns a counter of the revisions that the appender's goroutine applies. It
// must be called before the member is started.
func appliedByTheAppender(h *testMember) (n *atomic.Int64) {
	n = &atomic.Int64{}
	h.publish = func(*mvcc.View, int64, []*mvcc.Event) {
		if inAppender() {
			n.Add(1)
		}
	}
	return n
}

// In a single-member cluster the appender's goroutine applies entries, and compactions still make
// progress.
func TestSingleMemberAppliesOnAppenderGoroutine(t *testing.T) {
	h := newTestMember(t)
	h.options.CompactionPause = time.Millisecond
	inline := appliedByTheAppender(h)
	r := h.start(t)
	last := int64(0)
	testkit.Eventually(t, "the appender's goroutine applies a put", func() bool {
		last = r.mustPut("k", "v")
		return inline.Load() > 10
	})
	_, err := r.Propose(t.Context(), &state.Request{Compaction: &pb.CompactionRequest{Revision: last, Physical: true}}, nil)
	testkit.Must(t, err)
	if v := r.View(); v.Swept < last {
		t.Errorf("swept through %d, want %d", v.Swept, last)
	}
}

// The appender must not wait for capacity in the flusher, because the flusher waits for the
// appender to record a snapshot.
func TestAppenderNeverWaitsForFlusherCapacity(t *testing.T) {
	h := newTestMember(t)
	h.options.FlushBytes, h.options.PendingBytes, h.options.SnapshotCount = 1, 1, 1
	inline := appliedByTheAppender(h)
	r := h.start(t)
	testkit.Eventually(t, "the appender's goroutine applies a put", func() bool {
		r.mustPut("k", "v")
		return inline.Load() > 10
	})
	end := blockFlusher(r)
	r.mustPut("first", "v") // uses up the flusher's capacity
	answered := make(chan error, 1)
	go func() {
		_, err := r.put("second", "v")
		answered <- err
	}()
	testkit.Eventually(t, "the second put is in the log", func() bool { return r.Status().Commit > r.Status().Applied })
	recorded := make(chan error, 1)
	go func() { recorded <- r.appender.runOnWAL(func(*wal.Log) error { return nil }) }() // as the flusher does
	testkit.Eventually(t, "the appender continues", func() bool { return len(recorded) > 0 })
	testkit.Must(t, <-recorded)
	if len(answered) > 0 {
		t.Error("there was capacity for the second put")
	}
	close(end)
	testkit.Must(t, <-answered)
}

// Corruption that the appender's goroutine finds while it applies is handled as in the applier: Run
// returns the error, and nothing further is applied.
func TestCorruptionDuringInlineApplyStopsReplica(t *testing.T) {
	for attempt := 0; !corruptRowsForAppender(t); attempt++ {
		if attempt == 20 {
			t.Fatal("the appender's goroutine never applies")
		}
	}
}

// corruptRowsForAppender reports whether the appender's goroutine was the one that found the corruption.
func corruptRowsForAppender(t *testing.T) (inline bool) {
	h := newTestMember(t)
	first := h.start(t)
	first.mustPut("k", "v")
	first.close()
	var damaged atomic.Bool
	damage := &store.CorruptError{File: "db", Reason: "the test says so"}
	h.onRead = func() {
		if damaged.Load() {
			inline = inAppender()
			panic(damage)
		}
	}
	r := h.start(t)
	r.mustPut("other", "v")
	damaged.Store(true)
	var all sync.WaitGroup
	for i := range 8 {
		all.Go(func() {
			request := putRequest(fmt.Sprint("new", i), "v")
			reads := i < 4
			if reads {
				request = putRequest("k", "")
				request.Put.IgnoreValue = true
			}
			if _, err := r.Propose(t.Context(), request, nil); reads && !errors.Is(err, ErrStopped) {
				t.Errorf("a put that has to read what is damaged: %v", err)
			}
		})
	}
	all.Wait()
	<-r.ended
	if !errors.Is(r.err, damage) {
		t.Errorf("Run: %v", r.err)
	}
	if _, err := r.put("k", "late"); !errors.Is(err, ErrStopped) {
		t.Errorf("a later put: %v", err)
	}
	return inline
}

// A single-member cluster stops in various ways while the appender's goroutine applies and
// responds. Every waiting caller must be told exactly once that the member has stopped.
func TestAcknowledgedPutsSurviveEveryKindOfStop(t *testing.T) {
	h := newTestMember(t)
	files := onMem(t, h)
	testkit.Must(t, files.SyncDir("/"))
	testkit.Must(t, files.SyncDir("/m"))
	broken := errors.New("broken disk")
	acked := map[string]int64{}
	for life := range 8 {
		var failing atomic.Bool
		files.Fault = func(_ int, op *memfs.Op) error {
			if op.Kind == memfs.Sync && failing.Load() {
				return broken
			}
			return nil
		}
		r := h.start(t)
		testkit.Must(t, r.Barrier(t.Context()))
		r.checkPuts(acked)
		putUntilStopped(t, r, life, acked, func() {
			if life%2 == 0 {
				r.stop()
			} else {
				failing.Store(true)
			}
		})
		r.close()
		if life%2 == 0 {
			testkit.Must(t, r.err)
			continue
		}
		if !errors.Is(r.err, broken) {
			t.Errorf("Run: %v", r.err)
		}
		files = files.Crash(files.Ops(), memfs.Lost, nil)
		h.wal.Files = files
	}
	r := h.start(t)
	testkit.Must(t, r.Barrier(t.Context()))
	r.checkPuts(acked)
}

// putUntilStopped calls end after some puts have completed, and records the acknowledged puts until
// the replica stops.
func putUntilStopped(t *testing.T, r *runningMember, life int, acked map[string]int64, end func()) {
	var mu sync.Mutex
	var callers sync.WaitGroup
	answered := 0
	for c := range 12 {
		callers.Go(func() {
			for i := 0; ; i++ {
				key := fmt.Sprintf("%d-%d-%d", life, c, i)
				a := r.putSyncOrAsync(t, key, c%2 == 0)
				if a.err != nil {
					if !errors.Is(a.err, ErrStopped) {
						t.Errorf("%s: %v", key, a.err)
					}
					return
				}
				mu.Lock()
				acked[key] = a.reply.(*state.PutReply).Revision
				if answered++; answered == 60 {
					end()
				}
				mu.Unlock()
			}
		})
	}
	callers.Wait()
}

// putSyncOrAsync puts a key with either Start or Propose.
func (r *runningMember) putSyncOrAsync(t *testing.T, key string, start bool) outcome {
	if !start {
		reply, err := r.Propose(t.Context(), putRequest(key, "v"), nil)
		return outcome{reply, err}
	}
	l := newListener()
	if err := r.Start(t.Context(), &Proposal{}, putRequest(key, "v"), nil, l); err != nil {
		return outcome{err: err}
	}
	return l.wait(t)
}

// checkPuts checks that each of the puts was applied exactly once, at its revision.
func (r *runningMember) checkPuts(puts map[string]int64) {
	r.t.Helper()
	for key, revision := range puts {
		reply := testkit.Value(r.View().Range(&pb.RangeRequest{Key: []byte(key)}))(r.t)
		if len(reply.KVs) != 1 {
			r.t.Fatalf("%s, acknowledged at revision %d, is lost", key, revision)
		}
		kv := testkit.Value(mvcc.Parse(reply.KVs[0]))(r.t)
		if kv.Mod != revision || kv.Version != 1 {
			r.t.Fatalf("%s, acknowledged at revision %d, is of revision %d and version %d", key, revision, kv.Mod, kv.Version)
		}
	}
}
