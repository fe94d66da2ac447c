package replica

import (
	"context"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
)

// proposal is an entry on its way into the log.
type proposal struct {
	id   uint64
	kind raftpb.EntryType
	data []byte
	from *buffer // that data lies in, or nil
}

// check returns an error if the proposal is not to be made.
func (p *proposal) check(ctx context.Context, maxBytes int) error {
	if p.kind == raftpb.EntryNormal && len(p.data) > maxBytes {
		return ErrTooLarge
	}
	return ctx.Err()
}

// buffer is memory for the data of one proposal after the other.
type buffer struct{ data []byte }

// buffers are the free buffers. Large ones are apart, so that no small proposal holds one.
type buffers struct{ small, large sync.Pool }

// smallBuffer bytes are the most that a small buffer keeps.
const smallBuffer = 4 << 10

// get returns a buffer for the entry of a request of this size.
func (bs *buffers) get(size int) *buffer {
	pool := &bs.small
	if size+headerRoom > smallBuffer {
		pool = &bs.large
	}
	b, ok := pool.Get().(*buffer)
	if !ok {
		b = &buffer{}
	}
	// Only the data counts as queued, so a large buffer must not be much larger.
	if need := size + headerRoom; cap(b.data) < need || cap(b.data) > max(2*need, smallBuffer) {
		b.data = slices.Grow([]byte(nil), need)
	}
	return b
}

// headerRoom is what an entry has beside the request, unless its user has a long name.
const headerRoom = 64

// put takes back the memory of proposals whose data is not read any more.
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

// entryOf encodes a command, with an ID of its own.
func (r *Replica) entryOf(request *state.Request, raw []byte) (_ proposal, err error) {
	if request.Header == nil {
		request.Header = &pb.RequestHeader{}
	}
	request.Header.ID = r.ids.Next()
	b := r.inbox.buffers.get(len(raw))
	b.data, err = state.AppendEncoded(b.data[:0], request, raw)
	return proposal{id: request.Header.ID, kind: raftpb.EntryNormal, data: b.data, from: b}, err
}
