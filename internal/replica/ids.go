package replica

import (
	"sync/atomic"
	"time"
)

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
