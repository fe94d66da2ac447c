package httpapi

import (
	"context"
	"io"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// endingWatch is a watch stream that ends after the server has canceled a watcher. Patroni ignores a cancellation, and
// keeps trusting its cache until the response ends.
//
// The stream ends at once if a running watcher is canceled for a reason, such as a revoked permission, which etcd never
// does. After a rejection or a compaction, etcd keeps serving the other watchers and accepts new ones, so the stream
// then ends only if it can deliver nothing more.
type endingWatch struct {
	grpc.ClientStream
	interrupt context.CancelFunc // makes a pending RecvMsg return

	mu                  sync.Mutex
	requested, canceled int  // watchers; canceled counts only the server's decisions
	isClosed            bool // the client sends no more requests
	wasRevoked          bool
}

func (w *endingWatch) SendMsg(m any) error {
	if m.(*pb.WatchRequest).GetCreateRequest() != nil {
		w.mu.Lock()
		w.requested++
		w.mu.Unlock()
	}
	return w.ClientStream.SendMsg(m)
}

func (w *endingWatch) CloseSend() error {
	err := w.ClientStream.CloseSend()
	w.mu.Lock()
	w.isClosed = true
	w.mu.Unlock()
	if w.hasEnded() {
		w.interrupt()
	}
	return err
}

func (w *endingWatch) RecvMsg(m any) error {
	if w.hasEnded() {
		return io.EOF
	}
	err := w.ClientStream.RecvMsg(m)
	if err != nil && w.hasEnded() {
		return io.EOF
	}
	r := m.(*pb.WatchResponse)
	if err == nil && r.Canceled && (r.CancelReason != "" || r.CompactRevision != 0) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.canceled++
		w.wasRevoked = !r.Created && r.CompactRevision == 0
	}
	return err
}

func (w *endingWatch) hasEnded() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.wasRevoked || w.isClosed && w.canceled > 0 && w.canceled == w.requested
}
