package replica

import (
	"context"
	"errors"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
)

func TestWaitForPhysicalCompactionCanBeCanceled(t *testing.T) {
	h := newTestMember(t)
	h.options.CompactionPause = time.Hour // The removals do not start during the test.
	r := h.start(t)
	r.mustPut("a", "1")
	r.mustPut("a", "2")
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	done := make(chan error, 1)
	go func() {
		_, err := r.Propose(ctx, &state.Request{Compaction: &pb.CompactionRequest{Revision: 3, Physical: true}}, nil)
		done <- err
	}()
	select {
	case err := <-done:
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("returned %v", err)
		}
	case <-time.After(time.Minute):
		t.Fatal("the call does not return before the removals finish")
	}
	r.mustPut("a", "3") // The member continues to work.
}
