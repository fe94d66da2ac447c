package replica

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
)

// proposal is an encoded entry that is waiting to be passed to raft.
type proposal struct {
	id   uint64
	kind raftpb.EntryType
	data []byte
	from *buffer // pooled buffer that holds data, or nil
}

// check returns an error if the proposal is too large or ctx is done.
func (p *proposal) check(ctx context.Context, maxBytes int) error {
	if p.kind == raftpb.EntryNormal && len(p.data) > maxBytes {
		return ErrTooLarge
	}
	return ctx.Err()
}

// buffer is reusable memory for the data of a proposal.
type buffer struct{ data []byte }

// buffers pools the free buffers. Large buffers have their own pool, so that a small proposal never
// pins one.
type buffers struct{ small, large sync.Pool }

// smallBuffer is the largest capacity, in bytes, of a buffer in the small pool.
const smallBuffer = 4 << 10

// get returns a buffer for the entry of a request of the given size.
func (bs *buffers) get(size int) *buffer {
	pool := &bs.small
	if size+headerBytes > smallBuffer {
		pool = &bs.large
	}
	b, ok := pool.Get().(*buffer)
	if !ok {
		b = &buffer{}
	}
	// The queue limit counts only the data, so a large buffer must not be much larger than its
	// data.
	if need := size + headerBytes; cap(b.data) < need || cap(b.data) > max(2*need, smallBuffer) {
		b.data = slices.Grow([]byte(nil), need)
	}
	return b
}

// headerBytes is the space reserved for an entry's header. It is enough unless the user name is
// long.
const headerBytes = 64

// put returns the proposals' buffers to the pools. Nothing may read their data afterward.
func (bs *buffers) put(done []proposal) {
	for i := range done {
		switch b := done[i].from; {
		case b == nil:
		case cap(b.data) > smallBuffer:
			bs.large.Put(b)
		default:
			bs.small.Put(b)
		}
	}
}

// encodeProposal assigns a new request ID to a command and encodes the command.
func (r *Replica) encodeProposal(request *state.Request, raw []byte) (_ proposal, err error) {
	if request.Header == nil {
		request.Header = &pb.RequestHeader{}
	}
	request.Header.ID = r.ids.Next()
	b := r.inbox.buffers.get(len(raw))
	b.data, err = state.AppendEncoded(b.data[:0], request, raw)
	return proposal{id: request.Header.ID, kind: raftpb.EntryNormal, data: b.data, from: b}, err
}

// IDs generates request IDs. As in etcd, an ID consists of the low 16 bits of the member ID, 40 bits
// of the start time in milliseconds, and an 8-bit counter that overflows into the time. IDs increase.
// They can repeat in rare cases: on two members whose IDs share those bits, or after a restart with
// a clock that was set back. An IDs is safe for concurrent use.
type IDs struct {
	prefix uint64
	suffix atomic.Uint64
}

const idSuffixBits = 48

// NewIDs returns the ID generator for a member that starts at now.
func NewIDs(member uint64, now time.Time) *IDs {
	g := &IDs{prefix: member << idSuffixBits}
	g.suffix.Store(uint64(now.UnixMilli()) << 8)
	return g
}

// Next returns a new ID.
func (ids *IDs) Next() uint64 {
	return ids.prefix | ids.suffix.Add(1)&(1<<idSuffixBits-1)
}

// waiter receives the outcome of one proposal. See inbox for which goroutine may complete it.
type waiter struct {
	id      uint64
	bytes   int
	hash    uint64       // of the proposal's data, whose memory is reused before its entry is applied
	due     int64        // deadline in nanoseconds on the loop's clock
	done    chan outcome // capacity 1
	started *Proposal    // if not nil, the outcome goes here instead of to the done channel

	// orphaned means that raft accepted the proposal in an earlier term, so it may have been lost
	// with that term's leader.
	orphaned bool

	applyTime *atomic.Int64 // see ApplyTimeKey; may be nil
}

// ApplyTimeKey is a context key for proposals. If its value is an *atomic.Int64, the applier adds
// to it the nanoseconds that it spent applying the proposal.
type ApplyTimeKey struct{}

// outcome is the result of a proposal.
type outcome struct {
	reply any
	err   error
}

// complete delivers the outcome. The goroutine that has claimed the waiter must call it exactly
// once.
func (w *waiter) complete(result outcome) {
	w.deliver(result)
	w.flush()
}

// deliver is like the complete method, but does not flush. Use it to complete several waiters in a
// row. The caller must flush each waiter afterward.
func (w *waiter) deliver(result outcome) {
	if w.started != nil {
		w.started.deliver(result)
		return
	}
	w.done <- result
}

func (w *waiter) flush() {
	if w.started != nil {
		w.started.proposer.Flush()
	}
}

// flushNow is like flush, but may write to the connection directly. It reports whether it did.
func (w *waiter) flushNow() (wrote bool) {
	return w.started != nil && w.started.proposer.FlushNow()
}

// newWaiter returns a waiter from the pool.
func (in *inbox) newWaiter() *waiter { return in.waiters.Get().(*waiter) }

// freeWaiter returns a waiter to the pool. No goroutine may complete it afterward.
func (in *inbox) freeWaiter(w *waiter) { in.waiters.Put(w) }

// Proposer receives the result of Start or StartBarrier. Its methods are called by the goroutine
// that applies commands, so they must be fast and must not block.
type Proposer interface {
	// Answer receives the values that Propose would have returned.
	Answer(reply any, err error)
	// Flush is called after Answer has been called for all proposals of the batch.
	Flush()
	// FlushNow is called instead of Flush if the calling goroutine has time for a non-blocking
	// write. It reports whether it wrote.
	FlushNow() (wrote bool)
}

// Proposal holds the state of one asynchronous proposal. It must not be reused.
type Proposal struct {
	waiter   waiter
	request  *state.Request // for the metrics
	replica  *Replica
	proposer Proposer
	began    time.Time
}

// Start is the asynchronous form of Propose. The result is delivered to the Proposer, unless Start
// returns an error.
func (r *Replica) Start(ctx context.Context, p *Proposal, request *state.Request, raw []byte, to Proposer) error {
	if r.overloaded(request) {
		return ErrTooManyRequests
	}
	began := time.Now()
	entry, err := r.encodeProposal(request, raw)
	if err != nil {
		return err
	}
	if err = entry.check(ctx, r.options.MaxRequestBytes); err == nil {
		p.replica = r
		p.proposer = to
		p.began = began
		p.request = request
		p.waiter = waiter{due: r.dueTime(), started: p}
		p.waiter.applyTime, _ = ctx.Value(ApplyTimeKey{}).(*atomic.Int64)
		err = r.inbox.propose(entry, &p.waiter)
	}
	if err != nil {
		r.metrics.request(request, err, time.Since(began))
	}
	return err
}

// Cancel completes the proposal with an error, unless it was never started or is already being
// completed. The command may still be executed.
func (p *Proposal) Cancel(reason error) {
	if p.replica != nil && p.replica.inbox.withdraw(&p.waiter) {
		p.replica.metrics.failed.Inc()
		p.waiter.complete(outcome{err: reason})
	}
}

func (p *Proposal) deliver(result outcome) {
	p.replica.metrics.request(p.request, result.err, time.Since(p.began))
	p.proposer.Answer(result.reply, result.err)
}
