package proxy

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/state/watch/eager"
	"kvd/internal/transport/rpc"
)

const (
	// progressTimeout is the maximum wait for a response to a progress request. A ticker enforces
	// it, so a request may be abandoned after as little as half this time.
	progressTimeout = time.Second
	// The backoff between attempts to move a watch to another member.
	watchBackoff, maxWatchBackoff = 50 * time.Millisecond, 2 * time.Second
	// noLeaderTimeout is how long an established watch may be without a member before a caller that
	// requires a leader gets errNoLeader. Members wait equally long for a leader, because
	// recreating watches is expensive for clients.
	noLeaderTimeout = 3 * time.Second
)

// upstreamWatch is a watch on a member that several subscribers share. If the member fails, the
// watch resumes on another member at the next undelivered revision. See watches for its states and
// invariants.
type upstreamWatch struct {
	set    *watches
	key    watchKey
	cancel context.CancelFunc

	start         int64  // the requested start revision; 0 means the current revision
	next          int64  // events before this revision were delivered; 0 until a member first responds
	header        []byte // the response header with the highest revision
	revision      int64  // the revision in header
	subscriptions map[*subscription]bool

	wake         chan struct{} // capacity 1; signals that there are requests to send
	progress     queryBatch    // progress requests
	progressLate bool          // the pending progress request was sent before the last tick
	lastProgress *response     // the latest progress response or notification, or nil
	joins        queryBatch    // probes for subscribers that joined after the watch was created
	fragments    []*response   // fragments of an incomplete response
	createSent   bool          // the create request was sent, so a member may already have created the watch
	opened       bool          // the current member has created the watch
	live         bool          // the watch has caught up, so no compaction can overtake it
}

// endIfUnusedLocked ends the upstream watch if it has no subscriptions and no pending progress
// requests.
func (u *upstreamWatch) endIfUnusedLocked() {
	if len(u.subscriptions) == 0 && !u.progress.any() {
		u.endLocked()
	}
}

// endLocked cancels the upstream watch and removes it from the set. It may be called more than
// once.
func (u *upstreamWatch) endLocked() {
	u.cancel()
	all := u.set.shared[u.key]
	at := slices.Index(all, u)
	if at < 0 {
		return
	}
	u.set.metrics.memberWatches.Dec()
	u.set.shared[u.key] = slices.Delete(all, at, at+1)
	if len(all) == 1 {
		delete(u.set.shared, u.key)
	}
}

// run keeps the watch open on one member after another until ctx is done.
func (u *upstreamWatch) run(ctx context.Context) {
	wait := watchBackoff
	var reached time.Time // when a member was last connected; zero if the watch was never established
	for ctx.Err() == nil {
		responded, err := u.follow(ctx)
		u.lost(nil)
		if ctx.Err() != nil {
			return
		}
		if responded {
			wait = watchBackoff
		}
		healthy := u.set.endpoints.healthy() > 0
		if responded || healthy && !reached.IsZero() {
			reached = time.Now()
		}
		if !healthy && u.key.caller.requiresLeader() && time.Since(reached) >= u.set.noLeaderTimeout {
			err = errNoLeader // no member is reachable
		}
		if isPermanent(err) {
			u.lost(err)
			return
		}
		u.set.log.Debug("moving a watch to another member", "error", err)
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

// lost notifies the subscribers that the stream to the member has failed. If err is not nil, the
// failure is permanent and the upstream watch ends.
func (u *upstreamWatch) lost(err error) {
	u.set.mu.Lock()
	defer u.set.mu.Unlock()
	u.live = false // prevent other subscriptions from joining or merging into this watch
	for s := range u.subscriptions {
		if !s.subscriber.lost(err) {
			u.removeLocked(s)
		}
	}
	if err != nil {
		u.endLocked()
		return
	}
	u.endIfUnusedLocked()
}

// follow runs the watch on one member until the stream fails or the watch ends.
func (u *upstreamWatch) follow(ctx context.Context) (responded bool, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if u.set.isEager && u.key.progress {
		ctx = metadata.AppendToOutgoingContext(ctx, eager.Key, string(eager.Marked))
	}
	out, e, err := u.set.endpoints.openStream(ctx, rpc.Watch)
	if err != nil {
		return false, err
	}
	if err := out.SendMsg(u.request()); err != nil && !errors.Is(err, io.EOF) {
		return false, err
	}
	responses := make(chan *response)
	broken := make(chan error, 1)
	go func() { broken <- u.receive(ctx, out, responses) }()
	defer func() { cancel(); <-broken }() //nolint:errcheck // the error has already been returned
	ticker := time.NewTicker(progressTimeout / 2)
	defer ticker.Stop()
	for {
		select {
		case r := <-responses:
			responded = true
			if u.handle(r) {
				return responded, nil
			}
		case <-u.wake:
		case <-ticker.C:
			if u.set.endpoints.preferOther(e, 2) {
				return responded, errUnhealthy
			}
			u.expireProgress()
		case err := <-broken:
			broken <- err
			if status.Code(err) == codes.Unavailable && !isPermanent(err) || servesNoClients(err) {
				u.set.endpoints.eject(e, err)
			}
			return responded, err
		case <-ctx.Done():
			return responded, ctx.Err()
		}
		for _, request := range u.requests() {
			if err := out.SendMsg(request); err != nil && !errors.Is(err, io.EOF) {
				return responded, err
			}
		}
	}
}

// receive parses the member's responses and sends them to the channel.
func (u *upstreamWatch) receive(ctx context.Context, out grpc.ClientStream, to chan<- *response) error {
	for {
		var in frame
		if err := out.RecvMsg(in.message()); err != nil {
			if errors.Is(err, io.EOF) {
				err = status.Error(codes.Unavailable, "the member closed the watch stream")
			}
			return err
		}
		if err := u.set.namespace.response(rpc.Watch, &in); err != nil {
			return err
		}
		data := in.Data.Materialize()
		in.free()
		r, err := parseResponse(data)
		if err != nil {
			return err
		}
		select {
		case to <- r:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// handle processes one response, and reports whether the upstream watch has ended.
func (u *upstreamWatch) handle(r *response) (ended bool) {
	u.set.mu.Lock()
	defer u.set.mu.Unlock()
	if u.opened && (r.created || r.id == probeID) {
		u.probedLocked(r)
		return false
	}
	if r.canceled {
		u.canceledLocked(r)
		return true
	}
	if r.revision >= u.revision { // otherwise this member is behind the previous one
		u.header = r.header
		u.revision = r.revision
	}
	switch {
	case r.created:
		u.opened = true
		u.createdLocked(r)
	case r.events > 0 || r.fragment:
		u.fragments = append(u.fragments, r)
		if !r.fragment {
			u.deliverLocked()
		}
	case r.id == -1:
		u.progressedLocked(r)
		u.completeProgressLocked(r)
		u.set.eager.Advanced()
	case r.id == eager.MarkedID:
		u.progressedLocked(r)
		u.set.eager.Advanced()
	default:
		u.progressedLocked(r)
		for s := range u.subscriptions {
			// skip a subscription that has newer events from a member that was ahead
			if s.key.progress && s.confirmed && s.from <= r.revision && s.next <= r.revision+1 {
				s.subscriber.events(r, false)
			}
		}
	}
	u.mergeLocked()
	return false
}

// canceledLocked passes a cancellation to the subscribers and ends the upstream watch. Two kinds
// of subscribers move to another upstream watch instead: those that need none of the compacted
// revisions, and those that joined late and are still unconfirmed. The latter cannot be canceled
// yet, because a client must see its watch created before it is canceled.
func (u *upstreamWatch) canceledLocked(r *response) {
	var spared []*subscription
	for s := range u.subscriptions {
		u.removeLocked(s)
		if r.compact != 0 && s.next >= r.compact || !s.confirmed && !r.created {
			if s.subscriber.lost(nil) {
				spared = append(spared, s)
			}
			continue
		}
		s.subscriber.rejected(r)
	}
	u.endLocked()
	for _, s := range spared {
		from := s.next
		if from == fromNow {
			from = 0
		}
		u.set.attachLocked(s, from)
	}
}

// createdLocked handles the member's response to the create request.
func (u *upstreamWatch) createdLocked(r *response) {
	u.live = max(u.next, u.start) > r.revision || u.next == 0 && u.start == 0
	if u.next != 0 {
		return // the watch was resumed, not newly created
	}
	u.next = u.start
	if u.start == 0 {
		u.next = r.revision + 1
	}
	for s := range u.subscriptions {
		s.next = max(s.next, u.next)
		if !s.confirmed && s.next != fromNow {
			u.confirmLocked(s, r.header)
		}
	}
	u.endIfUnusedLocked()
}

// progressedLocked records that all events up to the response's revision have arrived.
func (u *upstreamWatch) progressedLocked(r *response) {
	u.next = max(u.next, r.revision+1)
	u.live = true
	u.lastProgress = r
}

// deliverLocked delivers a complete response, with all of its fragments, to the subscribers.
func (u *upstreamWatch) deliverLocked() {
	fragments := u.fragments
	u.fragments = nil
	first := fragments[0].first
	last := fragments[len(fragments)-1].last
	u.live = u.live || last >= fragments[len(fragments)-1].revision
	var missed []*subscription
	passed := 0
	for s := range u.subscriptions {
		switch {
		case s.next > last:
		case !s.confirmed: // the subscriber's permission has not been confirmed yet
			u.removeLocked(s)
			if s.subscriber.lost(nil) {
				missed = append(missed, s)
			}
		case s.passLocked(fragments):
			s.next = last + 1
			passed++
		default: // lagging: resume at these events, because earlier revisions may be compacted before it resumes
			s.next = max(s.next, first)
			u.removeLocked(s)
		}
	}
	u.set.metrics.events.Add(float64(passed))
	u.next = max(u.next, last+1)
	for _, s := range missed {
		u.set.attachLocked(s, s.next)
	}
	u.endIfUnusedLocked()
}

// passLocked passes the fragments of a response to the subscriber, and reports whether the
// subscriber stays attached.
func (s *subscription) passLocked(fragments []*response) bool {
	for i, r := range fragments {
		if !s.subscriber.events(r, i == 0) {
			return false
		}
	}
	return true
}
