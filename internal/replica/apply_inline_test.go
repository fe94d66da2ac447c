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
