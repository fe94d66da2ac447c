package replica

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
	"kvd/internal/testkit/memfs"
)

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
