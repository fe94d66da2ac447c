package api

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/state/auth"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
)

// resumeGap is the longest expected pause between the create requests of a client that is resuming
// its watchers.
const resumeGap = 15 * time.Second

// resumePhase identifies watchers that may be resuming after a failure. The protocol does not mark
// them. A resuming client opens a new stream and creates its watchers one after another, each with
// a start revision, so the phase lasts from the start of a stream until the first pause of
// resumeGap.
type resumePhase struct {
	until time.Time
}

// includes reports whether a watcher created at the given time may be resuming.
func (p *resumePhase) includes(startRevision int64, now time.Time) bool {
	return startRevision > 0 && !now.After(p.until)
}

// extend prolongs the phase after a create request, if that request arrived during the phase.
func (p *resumePhase) extend(arrived, handled time.Time) {
	if !arrived.After(p.until) {
		p.until = handled.Add(resumeGap)
	}
}

// create creates a watcher, or sends the client the reason why it cannot. An error terminates the
// stream.
func (w *watchStream) create(r *pb.WatchCreateRequest, resuming bool) error {
	if r == nil {
		return nil
	}
	if len(r.Key) == 0 {
		r.Key = []byte{0} // the smallest key
	}
	if r.StartRevision < 0 {
		w.sink.Reject(reasonCompacted)
		return nil
	}
	owner, by, err := w.guard.checkCreate(r)
	w.call.audit(withCaller(w.call.ctx, owner), r, toStatus(err))
	if err != nil {
		w.sink.Reject(toStatus(err).Error())
		return nil
	}
	spec := watch.Spec{
		Span:     mvcc.Span{Key: r.Key, End: r.RangeEnd},
		From:     r.StartRevision,
		PrevKV:   r.PrevKv,
		Progress: r.ProgressNotify,
	}
	if spec.Span.Empty() {
		w.sink.Reject(watch.ErrEmpty.Error())
		return nil
	}
	for _, f := range r.Filters {
		spec.NoPuts = spec.NoPuts || f == pb.WatchCreateRequest_NOPUT
		spec.NoDeletes = spec.NoDeletes || f == pb.WatchCreateRequest_NODELETE
	}
	id := r.WatchId
	if id == 0 {
		id = w.freeID()
	} else if _, taken := w.watchers[id]; taken {
		w.sink.Reject(reasonDuplicate)
		return nil
	}
	t := &watcherTag{id: id, progress: r.ProgressNotify, fragment: r.Fragment, owner: owner, account: w.guard.accountOf(owner, by)}
	err = w.admit(w.ctx, t.account, by.LimitsOf(owner.name), watcherCost(r.Key, r.RangeEnd), resuming)
	if status.Code(err) == codes.ResourceExhausted {
		w.sink.Reject(err.Error())
		return nil
	}
	if err != nil {
		return err
	}
	watcher, err := w.guard.watch(spec, w.sink, t, by)
	if err != nil {
		w.sink.Reject(err.Error())
		return nil
	}
	w.watchers[id] = watcher
	return nil
}

// freeID returns the next unused watch ID. It never returns the same ID twice.
func (w *watchStream) freeID() int64 {
	for {
		id := w.nextID
		w.nextID++
		if _, taken := w.watchers[id]; !taken {
			return id
		}
	}
}

// admit charges a watcher and its connection to their owner. On success, the watcher must later be
// released from watches.shares.
//
// etcd's client never retries a rejected watcher, but it resumes all watchers of a stream that
// fails with Unavailable. A resuming watcher therefore waits for capacity while the stream's other
// watchers keep running. If the wait fails, admit returns Unavailable, and the caller must
// terminate the stream with that error.
func (w *watchStream) admit(ctx context.Context, a *account, limits []auth.Limit, cost int64, resuming bool) error {
	all := w.watches.accounts
	var minWait time.Duration
	if resuming {
		minWait = all.probeTimeout
	}
	err := all.admit(ctx, a, minWait, func() error {
		if conn := w.call.conn; conn != nil && a.user != "" && !conn.isChargedTo(a) {
			if err := conn.addUser(ctx, a, limits, all.absent); err != nil {
				return err
			}
		}
		var absent int64
		if resuming && limits != nil {
			absent = all.absent()
		}
		err := w.watches.shares.acquire(a, limits, cost, absent)
		if _, ofRole := errors.AsType[*limitError](err); err != nil && !ofRole {
			// The member's limit was reached, so ping all callers with watchers to find dead
			// connections. Use the normal keepalive timeout, because they did not cause this
			// rejection.
			all.probeWatchers(w.watches.o.KeepAlive.Timeout)
		}
		return err
	})
	if resuming && status.Code(err) == codes.ResourceExhausted {
		return status.Error(codes.Unavailable, status.Convert(err).Message())
	}
	return err
}
