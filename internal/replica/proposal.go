package replica

import (
	"context"
	"slices"
	"sync"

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
