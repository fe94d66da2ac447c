package replica

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
)

// blockedDefragmentation pauses a store's first defragmentation halfway. It closes reached, and then waits for
// resume. Later defragmentations are not paused.
type blockedDefragmentation struct {
	reached, resume chan struct{}
}

func holdDefragment(h *testMember) blockedDefragmentation {
	s := blockedDefragmentation{make(chan struct{}), make(chan struct{})}
	first := true
	h.store.OnCopyProgress = func(int64, int64) {
		if first { // Only one defragmentation runs at a time.
			first = false
			close(s.reached)
			<-s.resume
		}
	}
	return s
}

// However long the copy takes, nothing waits for it: neither writes that exceed PendingBytes, nor
// callers that need a flush.
func TestDefragmentationBlocksNoWriteOrFlush(t *testing.T) {
	h := newTestMember(t)
	h.options.FlushBytes, h.options.PendingBytes = 16<<10, 64<<10
	still := holdDefragment(h)
	r := h.start(t)
	r.mustPut("before", "v")
	done := make(chan error, 1)
	go func() { done <- r.Defragment(context.Background()) }()
	<-still.reached
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for i := range 64 { // 16 times PendingBytes
		_, err := r.Propose(ctx, putRequest(fmt.Sprint("k", i), strings.Repeat("x", 16<<10)), nil)
		if err != nil {
			t.Fatalf("put %d: %v", i, err)
		}
	}
	last := r.View().Keys.Revision()
	_, err := r.Propose(ctx, &state.Request{Compaction: &pb.CompactionRequest{Revision: last - 10, Physical: true}}, nil)
	testkit.Must(t, err)
	testkit.Must(t, r.Flush(ctx))
	image := testkit.Value(r.Copy(ctx))(t)
	if image.Value(store.Key, mvcc.Revision{Main: last}.AppendRowKey(nil)) == nil {
		t.Error("a copy lacks what was put meanwhile")
	}
	testkit.Must(t, image.Close())
	select {
	case err := <-done:
		t.Errorf("it returned while it was blocked: %v", err)
	default:
	}
	close(still.resume)
	testkit.Must(t, <-done)
	r.mustPut("after", "v")
	want := r.View().Keys.Revision()
	r.close()
	r = h.start(t)
	if got := r.View().Keys.Revision(); got != want {
		t.Errorf("the new file is at revision %d, want %d", got, want)
	}
	for _, key := range []string{"before", "k0", "k63", "after"} {
		if _, ok := r.get(key); !ok {
			t.Errorf("%s is lost", key)
		}
	}
}

func TestDefragmentationsRunOneAtATime(t *testing.T) {
	h := newTestMember(t)
	still := holdDefragment(h)
	r := h.start(t)
	done := make(chan error, 1)
	go func() { done <- r.Defragment(context.Background()) }()
	<-still.reached
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := r.Defragment(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("a second one, whose caller is gone: %v", err)
	}
	second := make(chan error, 1)
	go func() { second <- r.Defragment(context.Background()) }()
	close(still.resume)
	testkit.Must(t, <-done)
	testkit.Must(t, <-second)
}

func TestShutdownCancelsDefragmentation(t *testing.T) {
	h := newTestMember(t)
	still := holdDefragment(h)
	r := h.start(t)
	done := make(chan error, 1)
	go func() { done <- r.Defragment(context.Background()) }()
	<-still.reached
	r.stop()
	<-r.ended
	close(still.resume)
	if err := <-done; !errors.Is(err, ErrStopped) && !errors.Is(err, context.Canceled) {
		t.Errorf("it returned %v", err)
	}
	r.close()
	if left, err := filepath.Glob(filepath.Join(h.snapDir(), "db.tmp.*")); err != nil || len(left) > 0 {
		t.Errorf("it has left %v, %v", left, err)
	}
}
