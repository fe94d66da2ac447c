package httpapi

import (
	"context"
	"io"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/transport/rpc"
)

// fieldCanceled is the number of the field canceled in a WatchResponse.
const fieldCanceled = 4

// endingWatch is a watch stream that ends after the server has canceled a watcher. Patroni ignores a cancellation, and
// keeps trusting its cache until the response ends.
//
// The stream ends at once if a running watcher is canceled for a reason, such as a revoked permission, which etcd never
// does. After a rejection or a compaction, etcd keeps serving the other watchers and accepts new ones, so the stream
// then ends only if it can deliver nothing more.
type endingWatch struct {
	grpc.ClientStream
	interrupt context.CancelFunc // makes a pending RecvMsg return

	requested, canceled atomic.Int64 // watchers; canceled counts only the server's decisions
	isClosed            atomic.Bool  // the client sends no more requests
	wasRevoked          atomic.Bool
}

func (w *endingWatch) SendMsg(m any) error {
	if m.(*pb.WatchRequest).GetCreateRequest() != nil {
		w.requested.Add(1)
	}
	return w.ClientStream.SendMsg(m)
}

func (w *endingWatch) CloseSend() error {
	err := w.ClientStream.CloseSend()
	w.isClosed.Store(true)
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
	if err != nil {
		return err
	}
	response := m.(*rpc.Message)
	data := response.Take()
	response.Data = mem.BufferSlice{mem.SliceBuffer(data)}
	if wire.Find(data, fieldCanceled).Uint == 0 {
		return nil
	}
	var r pb.WatchResponse
	if err := proto.Unmarshal(data, &r); err != nil {
		return malformedResponse(err)
	}
	if r.CancelReason != "" || r.CompactRevision != 0 {
		w.canceled.Add(1)
		w.wasRevoked.Store(!r.Created && r.CompactRevision == 0)
	}
	return nil
}

func (w *endingWatch) hasEnded() bool {
	return w.wasRevoked.Load() || w.isClosed.Load() && w.canceled.Load() > 0 && w.canceled.Load() == w.requested.Load()
}
