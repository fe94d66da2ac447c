package proxy

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/base/clock"
	"kvd/internal/transport/rpc"
)

const (
	maxRenewals  = 1024 // outstanding renewals per client stream; at the limit, the stream is not read
	renewalTries = 3    // attempts, each on a new stream, before a renewal fails
)

// renewals coalesces lease renewals. For each identity and lease, at most one renewal is in flight,
// and requests that arrive in the meantime share the next one. The proxy renews only on request, so
// it never keeps a lease alive after its holder is gone.
type renewals struct {
	endpoints *endpoints
	stopping  chan struct{} // closed when the proxy stops
	running   sync.WaitGroup

	mu      sync.Mutex
	streams map[identity]*renewalStream
}

func newRenewals(es *endpoints) *renewals {
	return &renewals{endpoints: es, stopping: make(chan struct{}), streams: map[identity]*renewalStream{}}
}

// renewalStream is the LeaseKeepAlive stream to a member that all clients with one identity share.
type renewalStream struct {
	endpoints *endpoints
	id        identity
	users     int // number of client streams; guarded by renewals.mu
	cancel    context.CancelFunc

	mu     sync.Mutex
	leases map[int64]*renewal
	queue  []int64       // leases whose renewal is ready to be sent
	wake   chan struct{} // capacity 1; signals that queue has grown
}

// renewal is the state of a lease that is being renewed.
type renewal struct {
	sent, next []*renewalClient // clients waiting for the renewal in flight, and for the next one
	tries      int
}

// renewalClient is one client's LeaseKeepAlive stream.
type renewalClient struct {
	call      context.Context                 // done when the client has left
	responses chan *pb.LeaseKeepAliveResponse // capacity maxRenewals
	slots     chan struct{}                   // a semaphore with one element per outstanding renewal
	failed    chan error                      // capacity 1
}

// acquire returns the stream for an identity. The caller must release it.
func (rs *renewals) acquire(id identity) *renewalStream {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	s := rs.streams[id]
	if s == nil {
		ctx, cancel := context.WithCancel(id.context(context.Background()))
		s = &renewalStream{
			endpoints: rs.endpoints,
			id:        id,
			cancel:    cancel,
			leases:    map[int64]*renewal{},
			wake:      make(chan struct{}, 1),
		}
		rs.streams[id] = s
		rs.running.Go(func() { s.run(ctx) })
	}
	s.users++
	return s
}

func (rs *renewals) release(s *renewalStream) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	s.users--
	if s.users == 0 {
		delete(rs.streams, s.id)
		s.cancel()
	}
}

// close cancels all streams to members and waits for their goroutines.
func (rs *renewals) close() {
	rs.mu.Lock()
	for _, s := range rs.streams {
		s.cancel()
	}
	rs.mu.Unlock()
	rs.running.Wait()
}

// serve serves a client's LeaseKeepAlive stream.
func (rs *renewals) serve(in rpc.Stream) error {
	s := rs.acquire(identityOf(in.Context()))
	defer rs.release(s)
	r := &renewalClient{
		call:      in.Context(),
		responses: make(chan *pb.LeaseKeepAliveResponse, maxRenewals),
		slots:     make(chan struct{}, maxRenewals),
		failed:    make(chan error, 1),
	}
	ended := make(chan error, 1)
	go func() { ended <- s.read(in, r) }() // exits when the call ends
	done := false
	for {
		select {
		case resp := <-r.responses:
			<-r.slots
			if err := in.SendProto(resp); err != nil {
				return err
			}
			if done && len(r.slots) == 0 {
				return nil
			}
		case err := <-r.failed:
			return err
		case err := <-ended:
			if err != nil {
				return err
			}
			done, ended = true, nil
			if len(r.slots) == 0 {
				return nil
			}
		case <-in.Context().Done():
			return in.Context().Err()
		case <-rs.stopping:
			return errStopping
		}
	}
}

// read receives a client's requests until the client closes its side.
func (s *renewalStream) read(in rpc.Stream, r *renewalClient) error {
	for {
		var request pb.LeaseKeepAliveRequest
		if err := in.ReceiveProto(&request); err != nil {
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}
		select {
		case r.slots <- struct{}{}:
		case <-in.Context().Done():
			return in.Context().Err()
		}
		s.renew(request.ID, r)
	}
}

func (s *renewalStream) renew(lease int64, client *renewalClient) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.leases[lease]
	if r == nil {
		r = &renewal{}
		s.leases[lease] = r
	}
	r.next = append(r.next, client)
	if len(r.sent) == 0 && len(r.next) == 1 {
		s.queueLocked(lease)
	}
}

func (s *renewalStream) queueLocked(lease int64) {
	s.queue = append(s.queue, lease)
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// run sends renewals for as long as the stream has users.
func (s *renewalStream) run(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		err := s.exchange(ctx)
		if ctx.Err() != nil {
			return
		}
		s.retry(err)
	}
}

// exchange sends renewals to one member and receives its responses until the stream fails.
func (s *renewalStream) exchange(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// This is longer than the timeout of a connection attempt, after which openStream ejects the member.
	impatient := time.AfterFunc(2*s.endpoints.checkInterval, func() { cancel(errUnhealthy) })
	out, e, err := s.endpoints.openStream(ctx, rpc.LeaseKeepAlive)
	impatient.Stop()
	if err != nil {
		s.dequeue() // Otherwise, departed clients would pile up while no member is reachable.
		return cmp.Or(context.Cause(ctx), err)
	}
	received := make(chan error, 1)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel(nil)
	running.Go(func() { received <- s.receive(out) })
	running.Go(func() { // Renewals are safe to repeat, and a short lease would not outlast a second check.
		for range clock.Polls(ctx, s.endpoints.checkInterval/4) {
			if s.endpoints.preferOther(e, 0) {
				cancel(errUnhealthy)
			}
		}
	})
	for {
		for _, lease := range s.dequeue() {
			if err := out.SendMsg(&pb.LeaseKeepAliveRequest{ID: lease}); err != nil {
				break // receive reports the error
			}
		}
		select {
		case <-s.wake:
		case err := <-received:
			if errors.Is(context.Cause(ctx), errUnhealthy) {
				return errUnhealthy
			}
			if err = canceledByMember(ctx, err); servesNoClients(err) {
				err = status.Error(codes.Unavailable, status.Convert(err).Message()) // retry on another member
			}
			if status.Code(err) == codes.Unavailable {
				s.endpoints.eject(e, err)
			}
			return err
		}
	}
}

// dequeue returns the leases to renew, and marks their waiting clients as in flight. It forgets clients that have left.
func (s *renewalStream) dequeue() (leases []int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, lease := range s.queue {
		r := s.leases[lease]
		r.sent = slices.DeleteFunc(append(r.sent, r.next...), func(c *renewalClient) bool { return c.call.Err() != nil })
		r.next = nil
		if len(r.sent) == 0 {
			delete(s.leases, lease)
			continue
		}
		leases = append(leases, lease)
	}
	s.queue = nil
	return leases
}

// receive delivers the member's responses to the clients.
func (s *renewalStream) receive(out grpc.ClientStream) error {
	for {
		var resp pb.LeaseKeepAliveResponse
		if err := out.RecvMsg(&resp); err != nil {
			if errors.Is(err, io.EOF) {
				err = status.Error(codes.Unavailable, "kvd proxy: the member closed the lease renewal stream")
			}
			return err
		}
		s.deliver(&resp)
	}
}

func (s *renewalStream) deliver(resp *pb.LeaseKeepAliveResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.leases[resp.ID]
	if r == nil {
		return
	}
	for _, client := range r.sent {
		client.responses <- resp // cannot block, because the client holds a slot for this response
	}
	r.sent = nil
	r.tries = 0
	if len(r.next) == 0 {
		delete(s.leases, resp.ID)
		return
	}
	s.queueLocked(resp.ID)
}

// retry requeues the outstanding renewals for a new stream. It fails their clients instead if the
// error is not Unavailable or the attempts are used up.
func (s *renewalStream) retry(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue = nil
	for lease, r := range s.leases {
		if !errors.Is(err, errUnhealthy) { // During an election, the members become unhealthy one after another.
			r.tries++
		}
		if status.Code(err) == codes.Unavailable && r.tries < renewalTries {
			s.queueLocked(lease)
			continue
		}
		for _, client := range append(r.sent, r.next...) {
			select {
			case client.failed <- err:
			default:
			}
		}
		delete(s.leases, lease)
	}
}
