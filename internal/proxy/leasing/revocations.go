package leasing

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"kvd/internal/base/clock"
	"kvd/internal/proxy/keyrange"
	"kvd/internal/transport/rpc"
)

// revocations notifies waiting writes when ownership keys are deleted.
type revocations struct {
	mu    sync.Mutex
	waits map[string]map[*waiter]bool // by ownership key
}

// waiter waits for an ownership key to be deleted.
type waiter struct {
	key  string
	gone chan struct{} // closed when the key is deleted
}

func (rs *revocations) add(key string) *waiter {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	w := &waiter{key, make(chan struct{})}
	if rs.waits[key] == nil {
		rs.waits[key] = map[*waiter]bool{}
	}
	rs.waits[key][w] = true
	return w
}

func (rs *revocations) remove(w *waiter) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	rs.removeLocked(w)
}

func (rs *revocations) removeLocked(w *waiter) {
	delete(rs.waits[w.key], w)
	if len(rs.waits[w.key]) == 0 {
		delete(rs.waits, w.key)
	}
}

func (rs *revocations) deleted(key string) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	for w := range rs.waits[key] {
		rs.removeLocked(w)
		close(w.gone)
	}
}

// The backoff between attempts to move the watch to another member.
const watchBackoff, maxWatchBackoff = 50 * time.Millisecond, 2 * time.Second

// errMissed means that events for ownership keys were lost.
var errMissed = errors.New("changes to ownership keys were compacted before the proxy received them")

// watch watches the ownership keys until ctx is done, moving to another member after a failure. If
// it misses events, it restarts the session.
func (l *Leasing) watch(ctx context.Context) {
	next, pause := int64(0), watchBackoff
	for ctx.Err() == nil {
		before := next
		err := l.watchOnce(ctx, &next)
		if ctx.Err() != nil {
			return
		}
		l.o.Log.Debug("moving the watch on ownership keys to another member", "error", err)
		if next > before {
			pause = watchBackoff
		}
		if errors.Is(err, errMissed) {
			l.keys.setWatching(false)
			l.restartSession()
			next = 0
		}
		_ = clock.Sleep(ctx, pause)
		pause = min(2*pause, maxWatchBackoff)
	}
}

func (l *Leasing) watchOnce(ctx context.Context, next *int64) error {
	// Require a leader, because a partitioned member would keep the watch open but receive no
	// events.
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(ctx, "hasleader", "true"))
	defer cancel()
	out, err := l.o.Members.Direct().NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, rpc.Watch)
	if err != nil {
		return err
	}
	create := &pb.WatchCreateRequest{
		Key:            []byte(l.o.Prefix),
		RangeEnd:       []byte(keyrange.Prefix(l.o.Prefix).End),
		StartRevision:  *next,
		ProgressNotify: true,
	}
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	if err := out.SendMsg(request); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	for {
		var r pb.WatchResponse
		if err := out.RecvMsg(&r); err != nil {
			return err
		}
		switch {
		case r.CompactRevision != 0:
			return errMissed
		case r.Canceled:
			return errors.New("the watch was canceled: " + r.CancelReason)
		case r.Created && *next == 0:
			*next = r.Header.GetRevision() + 1
			l.keys.setWatching(true)
		case r.Created:
		case len(r.Events) == 0:
			*next = max(*next, r.Header.GetRevision()+1)
		default: // do not use the header's revision: more events up to it may follow
			for _, e := range r.Events {
				l.ownershipChanged(e)
				*next = e.Kv.ModRevision + 1
			}
		}
	}
}

// ownershipChanged handles an event for an ownership key.
func (l *Leasing) ownershipChanged(e *mvccpb.Event) {
	key := strings.TrimPrefix(string(e.Kv.Key), l.o.Prefix)
	switch {
	case e.Type == mvccpb.Event_DELETE:
		l.keys.ownershipDeleted(key, e.Kv.ModRevision)
		l.revocations.deleted(string(e.Kv.Key))
	case string(e.Kv.Value) == revokeValue:
		l.keys.revokeRequested(key, e.Kv.CreateRevision, e.Kv.ModRevision, e.Kv.Lease)
	}
}

// deleteReleased deletes the ownership keys of released keys until ctx is done.
func (l *Leasing) deleteReleased(ctx context.Context) {
	for {
		batch := l.keys.toDelete(maxDeletes)
		var wake <-chan struct{}
		if len(batch) == 0 {
			wake = l.keys.wake
		}
		var again <-chan time.Time
		if len(batch) > 0 {
			if err := l.deleteBatch(ctx, batch); err == nil {
				l.keys.markDeleted(batch)
				continue
			}
			again = time.After(deleteRetry) // if the session ends first, the keys are deleted with its lease
		}
		select {
		case <-wake:
		case <-again:
		case <-ctx.Done():
			return
		}
	}
}

const (
	maxDeletes  = 64 // ownership keys deleted per transaction
	deleteRetry = 200 * time.Millisecond
)

func (l *Leasing) deleteBatch(ctx context.Context, batch map[string]int64) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	var r pb.TxnRequest
	for key, created := range batch {
		one := []byte(l.o.Prefix + key)
		r.Success = append(r.Success, &pb.RequestOp{
			Request: &pb.RequestOp_RequestTxn{RequestTxn: ifCreatedAt(one, created, deleteOp(one))},
		})
	}
	return l.o.Members.Invoke(ctx, rpc.Txn, &r, &pb.TxnResponse{})
}
