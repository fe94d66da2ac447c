package cluster

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/sim/plan"
	"kvd/internal/state/watch/eager"
)

const (
	// deliveryLimit is the time within which a healthy member must deliver the events that it has applied.
	deliveryLimit = 4 * time.Second
	// stallInterval is the time between two streams whose reader stalls. Each transfers megabytes.
	stallInterval = time.Minute
)

// A modelStream is a watch stream. Its responses wait in received until no write is pending.
type modelStream struct {
	exchange
	stream   pb.Watch_WatchClient
	cancel   context.CancelFunc
	opened   time.Duration
	hasEnded bool
	received []*pb.WatchResponse
	watchers []*modelWatcher // by watch ID, which counts from 1

	// wantsProgress makes all watchers ask for progress notifications, so that the stream gets eager ones.
	wantsProgress bool
	eager         eagerCounter
	// Eager notifications are marked, and do not count as responses.
	progressRequests, progressResponses int
	// The member had applied revision due at the time dueSince.
	due      int64
	dueSince time.Duration
}

type modelWatcher struct {
	request *pb.WatchCreateRequest
	// The next response must have all events from revision next on, and none before earliest. They differ
	// only at the start of a watch from now, which etcd registers before it reads the header's revision.
	earliest, next int64
	delivered      int64 // the revision of the last event
	// priorProgress counts the stream's progress requests before the watcher, which need not cover it.
	priorProgress int

	isCreated, isCanceling, isCanceled bool
}

func (w *modelWatcher) isActive() bool { return w.isCreated && !w.isCanceling && !w.isCanceled }

// openStream returns a stream that is not being read yet, or nil.
func (m *modelClient) openStream(ctx context.Context, e *endpoint, lifetime time.Duration) *modelStream {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lifetime)
	x := m.history.exchangeWith(e.host)
	opened := m.now()
	stream, err := pb.NewWatchClient(e).Watch(markEagerProgress(ctx), grpc.WaitForReady(false))
	if err != nil {
		cancel()
		return nil
	}
	s := &modelStream{exchange: x, stream: stream, cancel: cancel, opened: opened, wantsProgress: oneIn(2)}
	m.streams = append(m.streams, s)
	return s
}

func (s *modelStream) receive() {
	defer s.cancel()
	for {
		response, err := s.stream.Recv()
		if err != nil || !s.answeredBy(response.Header) {
			s.hasEnded = true
			return
		}
		s.received = append(s.received, response)
	}
}

// send ignores errors, because receive sees them too.
func (s *modelStream) send(request *pb.WatchRequest) { _ = s.stream.Send(request) }

// create adds a watcher at a member that has reached a revision.
func (s *modelStream) create(r *pb.WatchCreateRequest, reached int64) {
	r = proto.CloneOf(r)
	r.WatchId = int64(len(s.watchers) + 1)
	r.ProgressNotify = r.ProgressNotify || s.wantsProgress
	start := cmp.Or(r.StartRevision, reached+1)
	s.watchers = append(s.watchers, &modelWatcher{
		request: r, earliest: start, next: start, priorProgress: s.progressRequests,
	})
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
	s.due = reached
	s.dueSince = s.host.world.now()
}

func (s *modelStream) cancelWatcher(w *modelWatcher) {
	w.isCanceling = true
	r := &pb.WatchCancelRequest{WatchId: w.request.WatchId}
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: r}})
}

func (s *modelStream) requestProgress() {
	s.progressRequests++
	s.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

// useStream creates or cancels watchers at a member that has reached a revision.
func (m *modelClient) useStream(ctx context.Context, e *endpoint, reached int64) {
	var s *modelStream
	if i := slices.IndexFunc(m.streams, func(s *modelStream) bool { return s.host == e.host }); i >= 0 {
		s = m.streams[i]
	} else {
		s = m.openStream(ctx, e, rand.N(time.Minute))
		if s == nil {
			return
		}
		go s.receive()
	}
	if active := filter(s.watchers, (*modelWatcher).isActive); len(active) > 1+rand.N(5) {
		s.cancelWatcher(oneOf(active...))
	} else {
		m.createWatchers(s, reached)
	}
	if oneIn(2) {
		s.requestProgress()
	}
}

// createWatchers adds watchers of one range, which are identical or nearly so.
func (m *modelClient) createWatchers(s *modelStream, reached int64) {
	keys := m.randomReadRange()
	r := &pb.WatchCreateRequest{Key: keys.key, RangeEnd: keys.end, PrevKv: oneIn(2), ProgressNotify: oneIn(2)}
	for range 1 + rand.N(3) {
		r.StartRevision = oneOf(0, m.randomRevision(), m.randomRevision(), reached+rand.N[int64](8))
		switch rand.N(4) {
		case 0:
			r.PrevKv = !r.PrevKv
		case 1:
			r.Filters = []pb.WatchCreateRequest_FilterType{oneOf(pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE)}
		}
		s.create(r, reached)
	}
}

// stallStream leaves more events unread than a member queues for a stream, so that its watchers become
// unsynced. Many watchers of one key multiply a few writes.
func (m *modelClient) stallStream(ctx context.Context, e *endpoint, reached int64) {
	const (
		watchers    = 64
		writes      = 8
		valueBytes  = 8 << 10
		windowBytes = 256 << 10
	)
	m.nextStall = m.now() + stallInterval
	conn := dial(e.Target(), grpc.WithTransportCredentials(m.transport()), grpc.WithContextDialer(m.dialHost),
		grpc.WithStaticStreamWindowSize(windowBytes))
	s := m.openStream(ctx, &endpoint{ClientConn: conn, host: e.host}, 2*deliveryLimit)
	if s == nil {
		conn.Close()
		return
	}
	key := m.randomKey()
	for range watchers {
		s.create(&pb.WatchCreateRequest{Key: key, PrevKv: true, StartRevision: reached + 1}, reached)
	}
	if s.wantsProgress { // Eager notifications are then due while the watchers are unsynced.
		s.requestProgress()
	}
	for i := 0; i < writes && ctx.Err() == nil && m.isExact(); i++ {
		m.sendFenced(ctx, e, putOp(&pb.PutRequest{Key: key, Value: m.newValue(valueBytes)}))
	}
	s.requestProgress()
	s.due = m.history.barrier(ctx, e).GetRevision()
	s.dueSince = m.now()
	go func() {
		defer conn.Close()
		s.receive()
	}()
}

// checkStreams must be called while the model is exact.
func (m *modelClient) checkStreams() {
	for _, s := range m.streams {
		for len(s.received) > 0 {
			response := s.received[0]
			s.received = s.received[1:]
			m.checkWatchResponse(s, response)
		}
		if s.hasEnded || m.now()-s.dueSince < deliveryLimit {
			continue
		}
		h := s.host
		if m.lastChange < s.dueSince && h.isAvailable() && h.isServing() && h.service.startedAt < s.opened {
			for _, w := range filter(s.watchers, (*modelWatcher).isActive) {
				m.checkDelivered(s, w, s.due, "has for seconds had")
			}
		}
		s.due = h.status.revision
		s.dueSince = m.now()
	}
	m.streams = filter(m.streams, func(s *modelStream) bool { return !s.hasEnded })
}

func (m *modelClient) checkWatchResponse(s *modelStream, r *pb.WatchResponse) {
	if r.WatchId == eager.MarkedID {
		m.checkEagerProgress(s, r.Header)
		return
	}
	if r.WatchId == clientv3.InvalidWatchID {
		if r.Canceled { // A watcher was rejected, for example because of its token.
			return
		}
		s.progressResponses++
		for _, w := range s.watchers {
			if w.isActive() && w.priorProgress < s.progressResponses {
				m.checkWatchProgress(s, w, r.Header.Revision)
			}
		}
		return
	}
	if r.WatchId < 1 || r.WatchId > int64(len(s.watchers)) {
		m.failf(plan.WatchBroken, "%v sends {%.1000v} to an unknown watcher", s.host, r)
		return
	}
	switch w := s.watchers[r.WatchId-1]; {
	case r.Canceled:
		isCompacted := w.earliest < r.CompactRevision && r.CompactRevision <= m.history.log.maxCompaction
		if !w.isCanceling && !isCompacted && r.CancelReason == "" {
			m.failf(plan.WatchBroken, "%v cancels {%v} at revision %d without a reason: %v", s.host, w.request, w.next, r)
		}
		w.isCanceled = true
		if !w.isCanceling { // Until then, the stream ignores progress requests.
			s.cancelWatcher(w)
		}
	case r.Created == w.isCreated || w.isCanceled:
		m.failf(plan.WatchBroken, "%v sends {%.1000v} outside the lifetime of its watcher", s.host, r)
	case r.Created:
		w.isCreated = true
		w.next = cmp.Or(w.request.StartRevision, r.Header.Revision+1)
	case len(r.Events) == 0:
		m.checkWatchProgress(s, w, r.Header.Revision)
	default:
		m.checkEvents(s, w, r)
	}
}

// checkEagerProgress checks an eager notification, which covers every watcher that was created before it.
func (m *modelClient) checkEagerProgress(s *modelStream, header *pb.ResponseHeader) {
	if s.progressRequests == 0 {
		m.failf(plan.WatchBroken, "%v sends eager progress to a stream that has not requested progress", s.host)
	}
	for _, w := range filter(s.watchers, (*modelWatcher).isActive) {
		if !w.request.ProgressNotify {
			m.failf(plan.WatchBroken, "%v sends eager progress to {%v}, which has not asked for it", s.host, w.request)
		}
		m.checkWatchProgress(s, w, header.Revision)
		s.eager.count(m.world, header)
	}
}

func (m *modelClient) checkWatchProgress(s *modelStream, w *modelWatcher, revision int64) {
	if revision < w.delivered {
		m.failf(plan.WatchBroken, "%v reports progress at revision %d after an event of revision %d",
			s.host, revision, w.delivered)
	}
	m.checkDelivered(s, w, revision, "reports progress at")
}

func (m *modelClient) checkDelivered(s *modelStream, w *modelWatcher, revision int64, claim string) {
	if missing := m.eventsFor(w.request, w.next, revision); len(missing) > 0 {
		m.failf(plan.WatchBroken, "%v %s revision %d, but has not delivered revision %d to {%v}",
			s.host, claim, revision, missing[0].Kv.ModRevision, w.request)
	}
}

func (m *modelClient) checkEvents(s *modelStream, w *modelWatcher, r *pb.WatchResponse) {
	first := r.Events[0].Kv.ModRevision
	last := r.Events[len(r.Events)-1].Kv.ModRevision
	expected := m.eventsFor(w.request, max(w.earliest, min(first, w.next)), min(last, r.Header.Revision))
	matches := func(actual, event *mvccpb.Event) bool {
		previous := event.PrevKv
		mayBeCompacted := event.Kv.ModRevision <= m.history.log.maxCompaction
		if !w.request.PrevKv || mayBeCompacted && actual.PrevKv == nil {
			previous = nil
		}
		// etcd records a watcher's options only after it has started the watcher, and forgets them when its cancellation begins.
		mayLackOptions := s.host.runsEtcd() && w.delivered == 0 || w.isCanceling
		hasPrevious := proto.Equal(actual.PrevKv, previous) || mayLackOptions && actual.PrevKv == nil
		return actual.Type == event.Type && proto.Equal(actual.Kv, event.Kv) && hasPrevious
	}
	if !slices.EqualFunc(r.Events, expected, matches) {
		m.failf(plan.WatchBroken, "%v sends revisions %d to %d to {%v}, which is at %d: {%.1000v} instead of %.1000s",
			s.host, first, last, w.request, w.next, r, fmt.Sprint(expected))
	}
	w.delivered = last
	w.earliest = last + 1
	w.next = last + 1
	m.count(plan.CheckedEvents)
}

// eventsFor returns the events that a watcher must receive for a range of revisions.
func (s *modelStore) eventsFor(r *pb.WatchCreateRequest, first, last int64) (events []*mvccpb.Event) {
	keys := keyRange{r.Key, r.RangeEnd}
	for _, version := range s.versions[s.indexAfter(min(first-1, last)):s.indexAfter(last)] {
		for _, event := range version.events {
			excludedBy := pb.WatchCreateRequest_NOPUT
			if event.Type == mvccpb.Event_DELETE {
				excludedBy = pb.WatchCreateRequest_NODELETE
			}
			if keys.contains(event.Kv.Key) && !slices.Contains(r.Filters, excludedBy) {
				events = append(events, event)
			}
		}
	}
	return events
}
