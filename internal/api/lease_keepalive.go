package api

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/transport/rpc"
)

// maxPendingRenewals is how many requests a stream reads ahead of its responses. Beyond that, the
// client has to wait.
const maxPendingRenewals = rpc.MaxInlineMessages

// maxConcurrentRenewals limits the renewals that wait for the leader, for one stream and for all
// streams together, because each forwarded renewal takes a connection. Beyond the shared limit, a
// stream may always have one, so that it never depends on other streams.
const maxConcurrentRenewals = 64

// maxRenewalAge is how long a renewal's result may wait behind earlier responses. Clients count the
// TTL from when they receive it, so an older result is discarded and the lease is renewed again.
const maxRenewalAge = 250 * time.Millisecond

// leaseKeepAlive renews leases in request order. A lease that does not exist gets a TTL of 0. The
// stream ends when the client closes its side, or at the first other error.
//
// Clients renew all due leases at once, so requests that arrive together are handled as a batch.
// Renewals that need no waiting run inline on the connection's reader goroutine. The two goroutines
// here handle the rest.
func (l *leases) leaseKeepAlive(c *streamCall) error {
	r := &renewals{leases: l, call: c, ownSlot: make(chan struct{}, 1)}
	c.stream.ReceiveInline(r.renewInline)
	defer r.end()
	requested := make(chan lease.ID, maxPendingRenewals)
	var end error
	go func() { // This goroutine exits with the stream, which ends when this function returns.
		defer close(requested)
		end = r.read(requested)
	}()
	for {
		select {
		case id, more := <-requested:
			if !more {
				return end
			}
			if err := r.renewAndReply(id, requested); err != nil {
				return err
			}
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
}

// renewals serves one LeaseKeepAlive stream.
type renewals struct {
	leases *leases
	call   *streamCall
	// pending counts the requests that the read method has received but renewAndReply has not yet
	// responded to. While it is positive, renewInline does nothing, so that responses stay in
	// order.
	pending atomic.Int32
	ownSlot chan struct{} // semaphore for the renewal that needs none of leases.renewalSlots
	// forwardFailed is set once a renewal of the current batch could not be forwarded. The open
	// connections to the leader may then be the only ones that can be had.
	forwardFailed atomic.Bool

	mu    sync.Mutex // held while responding
	ended bool
	reply renewalEncoder
	ids   []lease.ID                // reused
	ttls  [maxPendingRenewals]int64 // reused
}

// end waits for responses in progress and prevents further inline responses.
func (r *renewals) end() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ended = true
}

// renewInline serves the requests in order for as long as this member can renew their leases
// without waiting. It returns the number that it has served. The remaining requests, including any
// that fail here, go through read and renewAndReply, which report errors.
func (r *renewals) renewInline(requests [][]byte) int {
	if r.pending.Load() > 0 {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	l, c := r.leases, r.call
	if r.ended || c.ctx.Err() != nil || !l.isLeader() {
		return 0
	}
	r.ids = r.ids[:0]
	for _, request := range requests {
		id, err := decodeRenewal(request)
		if err != nil {
			return 0
		}
		r.ids = append(r.ids, id)
	}
	r.reply.header = l.header(l.member.View()) // Take the header before renewing; see renewAndReply.
	ctx, err := c.authorize()
	if err != nil {
		return 0
	}
	n := l.renewLocal(ctx, r.ids, r.ttls[:])
	for i, id := range r.ids[:n] {
		c.received.Add(1)
		l.countReceived(c.account, len(requests[i]))
		if r.queueReply(id, r.ttls[i]) != nil {
			return i + 1 // The stream has ended.
		}
	}
	return n
}

// queueReply queues a response that uses the header in r.reply.
func (r *renewals) queueReply(id lease.ID, ttl int64) error {
	r.reply.renewal = renewal{id, ttl}
	if err := r.call.stream.QueueEncoded(&r.reply); err != nil {
		return err
	}
	r.call.sent.Add(1)
	r.leases.countSent(r.call.account, r.reply.size)
	return nil
}

// read receives requests until the client closes its side.
func (r *renewals) read(requested chan<- lease.ID) error {
	c := r.call
	for {
		in, err := c.receive()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			c.countFailure(err, "receive", "lease-keepalive")
			return err
		}
		id, err := decodeRenewal(in)
		if err != nil {
			return c.malformed(err)
		}
		r.pending.Add(1)
		select {
		case requested <- id:
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
}

// takePending appends the given ID to ids, followed by the IDs that are already in the channel.
func takePending(ids []lease.ID, first lease.ID, requested <-chan lease.ID) []lease.ID {
	ids = append(ids, first)
	for len(ids) < maxPendingRenewals {
		select {
		case id, more := <-requested:
			if !more {
				return ids // The caller will also see that the channel is closed.
			}
			ids = append(ids, id)
		default:
			return ids
		}
	}
	return ids
}

// renewAndReply renews the given lease and those queued behind it, and sends the responses in
// order.
func (r *renewals) renewAndReply(first lease.ID, requested <-chan lease.ID) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ids = takePending(r.ids[:0], first, requested)
	ids := r.ids
	// Take the header before renewing. Otherwise it could carry a revision at which the lease has
	// already been revoked.
	h := r.leases.header(r.leases.member.View())
	ctx, err := r.call.authorize()
	if err != nil {
		return err
	}
	r.forwardFailed.Store(false)
	for len(ids) > 0 {
		n := r.leases.renewLocal(ctx, ids, r.ttls[:])
		if n == 0 {
			width := maxConcurrentRenewals
			if r.forwardFailed.Load() {
				width = 1
			}
			n, err = r.renewConcurrently(ctx, distinctPrefix(ids[:min(len(ids), width)]), h)
		} else {
			err = r.sendReplies(ids[:n], r.ttls[:n], h)
		}
		if err != nil {
			return err
		}
		ids = ids[n:]
	}
	r.pending.Add(-int32(len(r.ids)))
	return nil
}

func (r *renewals) sendReplies(ids []lease.ID, ttls []int64, h state.Header) error {
	for i, id := range ids {
		if err := r.call.send(encode(renewal{id, ttls[i]}, h)); err != nil {
			r.call.countFailure(err, "send", "lease-keepalive")
			return err
		}
	}
	return nil
}

// renewalResult is the outcome of a renewal that had to wait.
type renewalResult struct {
	ttl int64
	err error
	at  time.Time
}

// renewConcurrently renews the leases concurrently, and sends each response as soon as
// the earlier ones have been sent. It returns the number of responses, which is at least 1 unless it
// fails.
//
// Only the first renewal is retried, so that the others do not compete with it for a connection.
// Renewals whose results are not needed still complete, because canceling one closes its connection.
func (r *renewals) renewConcurrently(ctx context.Context, ids []lease.ID, h state.Header) (_ int, err error) {
	results := make([]chan renewalResult, len(ids))
	for i := range results {
		results[i] = make(chan renewalResult, 1)
	}
	var running sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	needed, stop := context.WithCancel(ctx)
	defer func() {
		stop()
		if err != nil {
			cancel()
		}
		running.Wait()
	}()
	running.Go(func() {
		for i, id := range ids {
			release, ok := r.acquireSlot(needed)
			if !ok {
				return
			}
			running.Go(func() {
				defer release()
				var final []error
				if i > 0 {
					final = []error{errNotForwarded}
				}
				ttl, err := r.leases.renew(ctx, id, final...)
				if errors.Is(err, lease.ErrNotFound) {
					ttl, err = 0, nil
				}
				if errors.Is(err, errNotForwarded) {
					r.forwardFailed.Store(true)
				}
				results[i] <- renewalResult{ttl: ttl, err: err, at: time.Now()}
			})
		}
	})
	for i := range ids {
		var result renewalResult
		select {
		case result = <-results[i]:
		case <-ctx.Done():
			return i, context.Cause(ctx)
		}
		if i > 0 && (errors.Is(result.err, errNotForwarded) || time.Since(result.at) > maxRenewalAge) {
			return i, nil
		}
		if result.err != nil {
			return i, result.err
		}
		if err := r.sendReplies(ids[i:i+1], []int64{result.ttl}, h); err != nil {
			return i, err
		}
	}
	return len(ids), nil
}

// acquireSlot waits for the stream's own slot or a shared one. It returns false if ctx is done first.
func (r *renewals) acquireSlot(ctx context.Context) (release func(), ok bool) {
	select {
	case r.ownSlot <- struct{}{}:
		return func() { <-r.ownSlot }, true
	case r.leases.renewalSlots <- struct{}{}:
		return func() { <-r.leases.renewalSlots }, true
	case <-ctx.Done():
		return nil, false
	}
}

// distinctPrefix returns the IDs before the first repeated one. Renewals of one lease must not
// overtake each other, or a client could be given a TTL after it was told that the lease is gone.
func distinctPrefix(ids []lease.ID) []lease.ID {
	for i, id := range ids {
		if slices.Contains(ids[:i], id) {
			return ids[:i]
		}
	}
	return ids
}

// decodeRenewal decodes a LeaseKeepAliveRequest.
func decodeRenewal(b []byte) (lease.ID, error) {
	if f := wire.Read(b); f.Next() && f.IsVarint(1) && len(f.Raw()) == len(b) {
		return lease.ID(f.Uint), nil
	}
	r, err := decodeProto[pb.LeaseKeepAliveRequest](b)
	return lease.ID(r.ID), err
}

// renewal is a LeaseKeepAliveResponse.
type renewal struct {
	id  lease.ID
	ttl int64
}

func (r renewal) AppendTo(b []byte, h state.Header) []byte {
	b = appendHeader(b, h)
	b = wire.AppendInt(b, 2, uint64(r.id))
	return wire.AppendInt(b, 3, uint64(r.ttl))
}

// renewalEncoder implements rpc.Encoder for a renewal.
type renewalEncoder struct {
	renewal renewal
	header  state.Header
	size    int // bytes written by the last AppendTo
}

func (e *renewalEncoder) Size() int { return shortReplyBytes }

func (e *renewalEncoder) AppendTo(b []byte) []byte {
	before := len(b)
	b = e.renewal.AppendTo(b, e.header)
	e.size = len(b) - before
	return b
}
