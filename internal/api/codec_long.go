package api

import (
	"slices"
	"sync"

	"kvd/internal/base/prefetch"
	"kvd/internal/base/wire"
	"kvd/internal/state"
)

// Field numbers of RangeResponse, and the maximum size of a field's tag and length.
const (
	fieldKVs       = 2
	fieldMore      = 3
	fieldCount     = 4
	maxPrefixBytes = 16
)

// longReply is an rpc.Source that encodes a response while it is being sent. Each key-value pair is
// therefore copied only once, from the keyspace into the connection's write buffer. The fields
// head, value, kvs and tail hold the unsent remainder, in that order.
type longReply struct {
	head  []byte // the fields before the pairs, or the tag and length of a partly sent pair
	value []byte // the rest of the partly sent pair
	kvs   [][]byte
	tail  []byte

	prefix [maxPrefixBytes]byte // backing array for head
	sent   func()               // may be nil
	lists  *listPool            // receives index after the response has been sent; may be nil
	index  [][]byte             // the original value of kvs
}

// newLongRangeReply returns a longReply that encodes a RangeResponse.
func newLongRangeReply(r *state.RangeReply, h state.Header) *longReply {
	return &longReply{
		head: (&state.RangeReply{Revision: r.Revision}).AppendTo(nil, h),
		kvs:  r.KVs,
		tail: wire.AppendInt(wire.AppendBool(nil, fieldMore, r.More), fieldCount, uint64(r.Count)),
	}
}

// size returns the number of unsent bytes.
func (r *longReply) size() int {
	n := len(r.head) + len(r.value) + len(r.tail)
	for _, kv := range r.kvs {
		n += wire.SizeBytes(fieldKVs, len(kv))
	}
	return n
}

// AppendNext implements rpc.Source.
func (r *longReply) AppendNext(b []byte, n int) []byte {
	end := len(b) + n
	for {
		b = appendUpTo(appendUpTo(b, end, &r.head), end, &r.value)
		kvs := r.kvs
		for len(kvs) > 0 && len(b)+maxPrefixBytes+len(kvs[0]) <= end {
			if len(kvs) > prefetchAhead {
				prefetchPair(kvs[prefetchAhead])
			}
			b = wire.AppendBytes(b, fieldKVs, kvs[0])
			kvs = kvs[1:]
		}
		r.kvs = kvs
		if len(b) == end || len(kvs) == 0 {
			return appendUpTo(b, end, &r.tail)
		}
		r.head = wire.AppendLength(r.prefix[:0], fieldKVs, len(kvs[0]))
		r.value = kvs[0]
		r.kvs = kvs[1:]
	}
}

// prefetchAhead is how many pairs ahead of the copy position are prefetched into the CPU cache.
const prefetchAhead = 4

// prefetchPair prefetches the beginning of a pair. The hardware prefetcher loads the rest of a long
// pair.
func prefetchPair(kv []byte) {
	const (
		step     = 320 // bytes that one call to prefetch.Value covers
		maxBytes = 1 << 10
	)
	for at := 0; at < min(len(kv), maxBytes); at += step {
		prefetch.Value(&kv[at])
	}
}

// appendUpTo moves bytes from the start of *rest to b until len(b) == end or *rest is empty.
func appendUpTo(b []byte, end int, rest *[]byte) []byte {
	n := min(len(*rest), end-len(b))
	b = append(b, (*rest)[:n]...)
	*rest = (*rest)[n:]
	return b
}

// Close implements rpc.Source.
func (r *longReply) Close() {
	if r.sent != nil {
		r.sent()
	}
	if r.lists != nil {
		r.lists.free(r.index)
	}
}

// listPool recycles the pair slices of large range responses. Without it, these slices would be the
// only garbage that such a response produces, and collecting them would account for a tenth of its
// cost.
type listPool struct{ pool sync.Pool } // of empty *[][]byte

// pooledKVs is the minimum capacity of a recycled slice.
const pooledKVs = 2 << 10

// grow is like slices.Grow, but uses the pool. It skips a pooled slice that is far too large,
// because the range budget would not count the excess.
func (l *listPool) grow(kvs [][]byte, n int) [][]byte {
	if need := len(kvs) + n; need >= pooledKVs {
		if free, ok := l.pool.Get().(*[][]byte); ok && need <= cap(*free) && cap(*free) <= 2*need {
			return append(*free, kvs...)
		}
	}
	return slices.Grow(kvs, n)
}

// free recycles a slice that is no longer referenced.
func (l *listPool) free(kvs [][]byte) {
	if cap(kvs) >= pooledKVs {
		clear(kvs)
		l.pool.Put(new(kvs[:0]))
	}
}
