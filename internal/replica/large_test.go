package replica

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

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
