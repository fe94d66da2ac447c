package api

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"runtime"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"kvd/internal/limit/admission"
	"kvd/internal/state/watch"
	"kvd/internal/state/watch/eager"
	"kvd/internal/transport/rpc"
)

// watches implements the Watch service.
type watches struct {
	core
	accounts  *accounts
	open      *openCalls
	authn     *authenticator
	hub       *watch.Hub
	budget    *admission.RangeBudget    // provides the memory for large revisions
	responses *admission.ResponseBudget // counts the responses queued on connections
	senders   rpc.SendPool              // shared by all streams
	shares    watcherShares
}

func (w *watches) register(d *dispatcher) {
	stream(d, rpc.Watch, w.watchKeys)
}

// reasonDuplicate and reasonCompacted are values of cancel_reason in a watch response.
const reasonDuplicate = "mvcc: duplicate watch ID provided on the WatchStream"

var reasonCompacted = rpctypes.ErrCompacted.Error()

// noWatcher is the watch_id of a response that belongs to no particular watcher.
const noWatcher = -1

// watchStream serves one Watch stream. One goroutine reads requests and creates watchers. A pool of
// senders, shared by all streams, takes events from the sink and sends them.
type watchStream struct {
	watches *watches
	call    *streamCall
	ctx     context.Context // canceled when the stream ends or reading fails
	sink    *watch.Sink
	sender  rpc.Sender
	guard   *watchGuard

	eagerMode eager.Mode

	// The reading goroutine owns the next two fields. A watcher that a compaction has canceled
	// keeps its ID until the client cancels it.
	watchers map[int64]*watch.Watcher
	nextID   int64

	stall rpc.StallDetector

	progressDue atomic.Bool // progress notifications are due
	sent        chan error  // receives the error that stopped sending; buffered

	// The sender that is currently serving the stream owns the remaining fields.
	stopped bool       // sending has failed
	small   smallReply // reused by queueEvents
	// watchers that requested progress notifications; true if no event was sent in this interval
	idle map[*watch.Watcher]bool
	// withholding counts the watchers whose events have been dropped for lack of permission, and
	// whose cancellation is still queued. Until it is sent, progress would claim those events.
	withholding int
}

// watcherTag is the state that this package attaches to a watcher.
type watcherTag struct {
	id        int64
	progress  bool
	fragment  bool
	failed    bool // the cancellation has been sent; owned by the sender
	owner     caller
	account   *account
	revoked   string // why the owner lost permission; owned by the sender
	checkedAt uint64 // watchGuard.changes at the last checkEvents; owned by the sender
	withheld  bool   // the watcher counts toward watchStream.withholding; owned by the sender
}

func (w *watches) watchKeys(c *streamCall) error {
	ctx, cancel := context.WithCancelCause(c.ctx)
	defer cancel(nil)
	s := &watchStream{
		watches: w, call: c, ctx: ctx,
		watchers: map[int64]*watch.Watcher{},
		sent:     make(chan error, 1),
		idle:     map[*watch.Watcher]bool{},
		guard:    newWatchGuard(w, c),

		eagerMode: eager.ModeOf(ctx, rpc.Metadata),
	}
	s.sender.JoinQueueing(&w.senders, c.stream, s.sendPending)
	s.sink = w.hub.NewSinkFunc(s.sender.Ready)
	s.sink.SetOwner(c.account)
	defer s.guard.close()
	defer s.sink.Close()
	defer w.open.addReview(s.sink.Wake)() // An idle stream must also recheck its permissions.
	defer context.AfterFunc(ctx, s.sender.Ready)()
	// This goroutine exits with the stream, which ends when this function returns.
	go func() {
		if err := s.read(ctx); err != nil {
			cancel(err)
		}
	}()
	return s.supervise()
}

// supervise waits until sending has stopped. In the meantime it schedules progress notifications,
// and terminates the stream if the client stops reading.
func (w *watchStream) supervise() error {
	// The jitter spreads out the progress notifications of streams that started together.
	interval := w.watches.o.ProgressInterval
	progress := time.NewTicker(interval + rand.N(interval/10))
	defer progress.Stop()
	limit := w.watches.o.StreamStall
	var stallCheck <-chan time.Time
	if limit >= 0 {
		ticker := w.stall.Ticker(limit)
		defer ticker.Stop()
		stallCheck = ticker.C
	}
	for {
		select {
		case err := <-w.sent:
			return err
		case <-progress.C:
			w.progressDue.Store(true)
			w.sender.Ready()
		case <-stallCheck:
			if w.stall.Stalled() {
				return w.call.stalled(w.call.stream, limit, "restart the watch from the last revision received")
			}
		}
	}
}

// endError returns the error for a stream whose context has been canceled.
func (w *watchStream) endError(ctx context.Context) error {
	err := context.Cause(ctx)
	if errors.Is(err, context.Canceled) {
		return errWatchCanceled
	}
	return err
}

// read handles requests until the stream ends. If the client closes its side, its watchers stay
// active.
func (w *watchStream) read(ctx context.Context) error {
	phase := resumePhase{until: time.Now().Add(resumeGap)}
	for {
		in, err := w.call.receive()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			w.call.countFailure(err, "receive", "watch")
			return err
		}
		r := &pb.WatchRequest{}
		if err := proto.Unmarshal(in, r); err != nil {
			return w.call.malformed(err)
		}
		if err := w.sink.Throttle(ctx); err != nil {
			return err
		}
		switch u := r.RequestUnion.(type) {
		case *pb.WatchRequest_CreateRequest:
			arrived := time.Now()
			if err := w.create(u.CreateRequest, phase.includes(u.CreateRequest.GetStartRevision(), arrived)); err != nil {
				return err
			}
			phase.extend(arrived, time.Now())
		case *pb.WatchRequest_CancelRequest:
			if watcher, ok := w.watchers[u.CancelRequest.GetWatchId()]; ok {
				watcher.Cancel()
				w.guard.remove(watcher)
				delete(w.watchers, u.CancelRequest.GetWatchId())
			}
		case *pb.WatchRequest_ProgressRequest:
			w.sink.RequestProgress(w.eagerMode != eager.Off)
		default:
			w.watches.logger.Debug("ignoring a watch request of unknown type")
		}
		// Yield the processor. Otherwise each of many streams that create watchers would run until
		// it has no more requests, and a put would wait behind all of them.
		runtime.Gosched()
	}
}

// sendPending sends the messages in the sink, and any progress notifications that are due. It runs
// on a sender.
func (w *watchStream) sendPending() {
	if w.stopped {
		return
	}
	if err := w.send(); err != nil {
		w.stopped = true
		w.sent <- err
	}
}

func (w *watchStream) send() error {
	if w.ctx.Err() != nil {
		return w.endError(w.ctx)
	}
	w.guard.recheck()
	if w.progressDue.Swap(false) {
		if err := w.sendProgress(); err != nil {
			return err
		}
	}
	return w.drain()
}

// maxSendBatch is how many messages a sender sends for one stream before it moves on to the next
// stream.
const maxSendBatch = 64

// maxSendSeconds caps the busy time that is charged to an account for one batch. Any time beyond
// that is assumed to have been spent waiting for the client.
const maxSendSeconds = 0.001

// drain sends up to maxSendBatch pending messages.
func (w *watchStream) drain() error {
	began := time.Now()
	messages := 0
	events := 0
	for m := w.sink.Take(); m != nil; m = w.sink.Take() {
		err := w.sendMessage(m)
		// Keep the message charged to the hub until it is sent, which applies backpressure.
		if err == nil && w.watches.responses.Exceeded() {
			err = w.awaitSent()
		}
		if err != nil {
			w.call.countFailure(err, "send", "watch")
			if w.call.ctx.Err() != nil {
				return w.endError(w.call.ctx)
			}
			return err
		}
		events += m.Count
		w.sink.Recycle(m)
		messages++
		if messages == maxSendBatch {
			w.sender.Ready()
			break
		}
	}
	if messages == 0 {
		return nil
	}
	took := time.Since(began).Seconds()
	w.call.account.busy.Add(int64(min(took, maxSendSeconds) * float64(time.Second)))
	if events == 0 {
		w.watches.metrics.sendControl.Observe(took)
		return nil
	}
	w.watches.metrics.sendEvents.Observe(took)
	w.watches.metrics.sendPerEvent.Observe(took / float64(events))
	return nil
}

// queue passes a message to the connection. It blocks while the client is not reading.
func (w *watchStream) queue(m *rpc.Message) error {
	w.stall.Begin()
	defer w.stall.End()
	return w.call.queue(m)
}

// awaitSent blocks until the connection has taken all queued messages.
func (w *watchStream) awaitSent() error {
	w.stall.Begin()
	defer w.stall.End()
	return w.call.stream.AwaitSent()
}

func (w *watchStream) sendMessage(m *watch.Message) error {
	h := w.watches.header(w.watches.member.View())
	h.Revision = m.Revision
	r := watchReply{header: h, id: noWatcher}
	if m.Kind == watch.Progress && w.withholding > 0 {
		return nil
	}
	if m.Watcher == nil {
		if m.Eager {
			r.id = w.eagerMode.WatchID()
		}
		if m.Kind == watch.Rejected {
			r.created = true
			r.canceled = true
			r.reason = m.Reason
		}
		return w.queue(r.encode(nil))
	}
	t := m.Watcher.Tag.(*watcherTag)
	r.id = t.id
	w.guard.recheck()
	if m.Kind == watch.Events {
		w.guard.checkEvents(m.Watcher)
	}
	w.trackWithheld(t, m.Kind)
	dropsEvents := m.Kind == watch.Events && (t.revoked != "" || t.failed)
	repeatsCancellation := t.failed && m.Compacted != 0
	if dropsEvents || repeatsCancellation {
		return nil
	}
	switch m.Kind {
	case watch.Created:
		r.created = true
		if t.progress {
			w.idle[m.Watcher] = true
		}
	case watch.Cancelled:
		r.canceled = true
		r.compacted = m.Compacted
		r.reason = cmp.Or(t.revoked, m.Reason)
		delete(w.idle, m.Watcher)
	case watch.Events:
		if t.progress {
			w.idle[m.Watcher] = false
		}
		if m.Large != nil {
			return w.sendLarge(r, m)
		}
		if limit := w.watches.o.MaxRequestBytes + requestOverhead; t.fragment && m.Count > 1 && r.size()+len(m.Encoded) >= limit {
			return w.sendFragments(&r, m.Encoded, limit)
		}
		return w.queueEvents(&r, m.Encoded)
	}
	return w.queue(r.encode(nil))
}

// trackWithheld updates w.withholding for a watcher's next message.
func (w *watchStream) trackWithheld(t *watcherTag, kind watch.Kind) {
	switch {
	case kind == watch.Events && t.revoked != "" && !t.withheld:
		t.withheld = true
		w.withholding++
	case kind == watch.Cancelled && t.withheld:
		t.withheld = false
		w.withholding--
	}
}

// sendProgress sends the current revision to the watchers that requested progress notifications and
// received no events in the last interval.
func (w *watchStream) sendProgress() error {
	began := time.Now()
	for watcher, wasIdle := range w.idle {
		w.idle[watcher] = true
		if !wasIdle {
			continue
		}
		rev, ok := watcher.Progress()
		if !ok {
			continue
		}
		h := w.watches.header(w.watches.member.View())
		h.Revision = rev
		r := watchReply{header: h, id: watcher.Tag.(*watcherTag).id}
		if err := w.queue(r.encode(nil)); err != nil {
			w.call.countFailure(err, "send", "watch")
			return err
		}
	}
	w.watches.metrics.sendProgress.Observe(time.Since(began).Seconds())
	return nil
}
