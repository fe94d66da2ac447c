package proxy

import (
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/state/watch/eager"
	"kvd/internal/transport/rpc"
)

const (
	// watchesPerStream spreads many watches over the members, and limits the cost of a progress request.
	watchesPerStream = 1000
	// maxPendingCreates limits the unanswered create requests on a stream. Each counts toward the member's
	// limit on watchers, even if it is about to be merged.
	maxPendingCreates = 64
	// historyWindow is how long a new history stream accepts watches. A long replay thus delays only the
	// watches that began to read history at the same time.
	historyWindow = 100 * time.Millisecond
	// minRefusals is how often members must refuse a watch or its stream before the watch is rejected.
	minRefusals = 3
	// The backoff between attempts to move a stream to another member.
	watchBackoff, maxWatchBackoff = 50 * time.Millisecond, 2 * time.Second
	// refusalBackoff is the shortest pause after a refusal, so that a brief overload cancels no watch.
	refusalBackoff = time.Second
	// noLeaderTimeout is how long an established watch may be without a member before a caller that
	// requires a leader gets errNoLeader. Members wait equally long for a leader, because
	// recreating watches is expensive for clients.
	noLeaderTimeout = 3 * time.Second
)

// streamKey holds the properties that upstream watches must have in common to share a member stream.
type streamKey struct {
	caller   identity       // a member takes the token and the leader requirement from the stream
	progress bool           // the stream asks for eager notifications
	history  bool           // the watches are created with their start revisions; see watches
	only     *upstreamWatch // if not nil, the stream carries no other watch
}

// memberStream is a Watch stream to a member that carries several upstream watches. If the member
// fails, the stream is opened on another one and creates its watches again. It ends when it has no
// users. watches.mu guards its fields.
type memberStream struct {
	set     *watches
	key     streamKey
	started time.Time
	cancel  context.CancelFunc
	wake    chan struct{} // capacity 1; signals that there are requests to send

	watches map[*upstreamWatch]bool
	header  []byte         // the latest response header
	query   *revisionQuery // the query that is to be sent next, or nil
	memberState
}

// memberState is the part of a memberStream that is discarded when the stream loses its member.
type memberState struct {
	byID    map[int64]*upstreamWatch // the open watches, by the IDs that the member assigned
	waiting []*upstreamWatch         // watches whose create request is not queued yet
	outbox  []*pb.WatchRequest
	pending []func(*response) // the handlers of create responses, which arrive in the order of the requests
	full    bool              // the member has had no room for a watch, and none has ended since

	askers      map[*watchStream]bool // client streams that wait for the next progress response
	progressDue bool                  // a progress request is to be sent
}

// streamLocked returns a member stream that has room for a watch, and starts one if necessary.
func (ws *watches) streamLocked(key streamKey) *memberStream {
	for _, m := range ws.streams[key] {
		if len(m.watches) < watchesPerStream && !m.full && !m.isSealed() {
			return m
		}
	}
	ctx, cancel := context.WithCancel(key.caller.context(context.Background()))
	if ws.isEager && key.progress {
		ctx = metadata.AppendToOutgoingContext(ctx, eager.Key, string(eager.Marked))
	}
	m := &memberStream{
		set: ws, key: key, cancel: cancel, wake: make(chan struct{}, 1),
		watches: map[*upstreamWatch]bool{}, started: time.Now(),
	}
	m.resetLocked()
	if !ws.closed {
		ws.streams[key] = append(ws.streams[key], m)
		ws.running.Go(func() { m.run(ctx) })
	}
	return m
}

// isSealed reports whether m is a history stream that accepts no more watches.
func (m *memberStream) isSealed() bool {
	return m.key.history && time.Since(m.started) >= historyWindow
}

// isSettledLocked reports whether m is a history stream that has no watch left to create on its member.
func (m *memberStream) isSettledLocked() bool {
	return m.isSealed() && len(m.byID) == len(m.watches)
}

func (m *memberStream) resetLocked() {
	m.memberState = memberState{byID: map[int64]*upstreamWatch{}, askers: map[*watchStream]bool{}}
	if m.key.history {
		m.queryLocked() // A full member responds to this, unlike one that is down; see follow.
	}
}

// endIfUnusedLocked ends the stream if it has no watches and no unanswered query.
func (m *memberStream) endIfUnusedLocked() {
	if len(m.watches) == 0 && m.query == nil && len(m.pending) == 0 {
		m.endLocked()
	}
}

// endLocked cancels the stream and removes it from the set. It may be called more than once.
func (m *memberStream) endLocked() {
	m.cancel()
	removeFrom(m.set.streams, m.key, m)
}

// removeFrom removes a value from the list under a key, and deletes the key with its last value.
func removeFrom[K, V comparable](lists map[K][]V, key K, value V) {
	lists[key] = slices.DeleteFunc(lists[key], func(other V) bool { return other == value })
	if len(lists[key]) == 0 {
		delete(lists, key)
	}
}

// run keeps the stream open on one member after another until ctx is done.
func (m *memberStream) run(ctx context.Context) {
	wait := watchBackoff
	var reached time.Time // when a member was last connected; zero if the stream was never established
	for {
		responded, err := m.follow(ctx)
		if ctx.Err() != nil {
			return
		}
		healthy := m.set.endpoints.healthy()
		if responded || healthy > 0 && !reached.IsZero() {
			reached = time.Now()
		}
		if healthy == 0 && m.key.caller.requiresLeader() && time.Since(reached) >= m.set.noLeaderTimeout {
			err = errNoLeader // no member is reachable
		}
		if isPermanent(err) {
			m.lost(err)
			return
		}
		if isRefusal(err) {
			m.refused(err, max(minRefusals, healthy))
			wait = max(wait, refusalBackoff)
		} else if responded {
			wait = watchBackoff
		}
		m.lost(nil)
		m.set.log.Debug("moving a watch stream to another member", "error", err)
		_ = clock.Sleep(ctx, wait)
		wait = min(2*wait, maxWatchBackoff)
	}
}

// errNoLeader is etcd's error for callers that require a leader.
var errNoLeader = status.Error(codes.Unavailable, "etcdserver: no leader")

// isPermanent reports whether another member would return the same error.
func isPermanent(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable:
		return status.Convert(err).Message() == status.Convert(errNoLeader).Message()
	case codes.FailedPrecondition:
		return !servesNoClients(err)
	case codes.Canceled, codes.Unknown, codes.Internal, codes.DeadlineExceeded, codes.ResourceExhausted, codes.OK:
		return false
	}
	return true
}

// isRefusal reports whether a stream has exceeded a limit of a member that otherwise works.
func isRefusal(err error) bool {
	return rpc.Refused(err) || status.Code(err) == codes.ResourceExhausted || status.Code(err) == codes.Internal
}

// lost prepares the watches for the next member. If err is not nil, the failure is permanent, and
// the watches end instead.
func (m *memberStream) lost(err error) {
	m.set.mu.Lock()
	defer m.set.mu.Unlock()
	for u := range m.watches {
		u.closeLocked()
		for s := range u.subscriptions {
			if !s.subscriber.lost(err) {
				u.removeLocked(s)
			}
		}
		u.endIfUnusedLocked()
	}
	m.resetLocked()
	// The watches that were open go first, so that the same ones are left over if there is no room for all.
	m.waiting = slices.SortedFunc(maps.Keys(m.watches), func(a, b *upstreamWatch) int { return a.rejections - b.rejections })
	if err != nil || len(m.watches) == 0 {
		m.endLocked()
	}
}

// refused counts a refusal of the stream against the watches that are not open, and cancels those
// that have used up their attempts.
func (m *memberStream) refused(err error, attempts int) {
	m.set.mu.Lock()
	defer m.set.mu.Unlock()
	reason := status.Errorf(codes.ResourceExhausted, "kvd proxy: the members refuse this watch: %s", status.Convert(err).Message())
	r := &response{header: m.header, created: true, canceled: true, tail: rejectionTail(reason.Error())}
	rejected := 0
	for u := range m.watches {
		if u.opened {
			continue
		}
		u.rejections++
		if u.rejections >= attempts {
			u.canceledLocked(r)
			rejected++
		}
	}
	if rejected > 0 {
		m.set.log.Warn("rejected watches that the members refuse", "watches", rejected, "error", err)
	}
}

// follow runs the stream on one member until it fails, or until the member is unhealthy.
func (m *memberStream) follow(ctx context.Context) (responded bool, err error) {
	es := m.set.endpoints
	e, err := es.choose(ctx, nil, es.dialTimeout)
	if err != nil {
		return false, err
	}
	var sending sync.WaitGroup
	defer sending.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer es.onEviction(e, cancel)()
	out, err := e.watches.NewStream(ctx, nil, rpc.Watch)
	if err == nil {
		sending.Go(func() { m.send(ctx, out) })
		responded, err = m.receive(out)
	}
	isDown := status.Code(err) == codes.Unavailable && !isPermanent(err) && !isRefusal(err)
	m.set.mu.Lock()
	isCreating := len(m.byID) < len(m.watches)
	m.set.mu.Unlock()
	if isDown && responded && m.key.history && isCreating {
		// This is how a member reports that it has no room for a watch with a start revision.
		return true, status.Error(codes.ResourceExhausted, status.Convert(err).Message())
	}
	if isDown || servesNoClients(err) {
		es.eject(e, err)
	}
	return responded, err
}

// send sends requests until the stream ends.
func (m *memberStream) send(ctx context.Context, out grpc.ClientStream) {
	for {
		for _, request := range m.requests() {
			if out.SendMsg(request) != nil {
				return // receive reports the error
			}
		}
		select {
		case <-m.wake:
		case <-ctx.Done():
			return
		}
	}
}

// signal wakes send.
func (m *memberStream) signal() {
	select {
	case m.wake <- struct{}{}:
	default:
	}
}

// requests returns the requests that are due.
func (m *memberStream) requests() []*pb.WatchRequest {
	m.set.mu.Lock()
	defer m.set.mu.Unlock()
	m.queueProgressLocked()
	for len(m.waiting) > 0 && len(m.pending) < maxPendingCreates {
		u := m.waiting[0]
		m.waiting[0] = nil
		m.waiting = m.waiting[1:]
		switch {
		case !m.watches[u]:
		case m.key.history || u.next < 0: // The member rejects a negative revision.
			u.createLocked(u.next)
		default:
			u.createLocked(0)
		}
	}
	all := m.outbox
	m.outbox = nil
	return all
}

// createLocked queues a create request, and registers the handler of its response.
func (m *memberStream) createLocked(r *pb.WatchCreateRequest, handle func(*response)) {
	m.outbox = append(m.outbox, &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
	m.pending = append(m.pending, handle)
}

// cancelLocked queues a cancel request. Further responses for the ID are ignored.
func (m *memberStream) cancelLocked(id int64) {
	delete(m.byID, id)
	m.outbox = append(m.outbox, &pb.WatchRequest{
		RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}},
	})
	m.signal()
}

// receive handles the member's responses until the stream fails. It never waits for a client.
func (m *memberStream) receive(out grpc.ClientStream) (responded bool, _ error) {
	for ; ; responded = true {
		var in frame
		if err := out.RecvMsg(in.message()); err != nil {
			if errors.Is(err, io.EOF) {
				err = status.Error(codes.Unavailable, "the member closed the watch stream")
			}
			return responded, err
		}
		if err := m.set.namespace.response(rpc.Watch, &in); err != nil {
			return responded, err
		}
		r, err := parseResponse(in.Data.Materialize())
		in.free()
		if err != nil {
			return responded, err
		}
		m.handle(r)
	}
}

func (m *memberStream) handle(r *response) {
	m.set.mu.Lock()
	defer m.set.mu.Unlock()
	if r.revision > 0 {
		m.header = r.header
	}
	switch u := m.byID[r.id]; {
	case r.created && len(m.pending) > 0:
		handle := m.pending[0]
		m.pending[0] = nil
		m.pending = m.pending[1:]
		handle(r)
		m.signal()
		m.endIfUnusedLocked()
	case r.id == -1 || r.id == eager.MarkedID:
		m.progressedLocked(r)
	case u != nil:
		u.handleLocked(r)
	}
}
