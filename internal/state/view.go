package state

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/auth"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
)

// View is an immutable snapshot of the state after an entry, and is safe for concurrent use.
// Methods that read keys may return mvcc.ErrViewTooOld, in which case the caller must retry with a
// newer view.
type View struct {
	Keys          *mvcc.View
	Leases        lease.View
	Users         *auth.View
	Members       member.View
	Alarms        []Alarm // sorted by type, then member; read-only
	Applied, Term uint64  // the last entry applied
	Swept         int64   // newest compaction whose removals are complete

	counts Counts // excludes the reads that views serve
	reads  *readCounts
}

// SameMetadata reports whether two views have the same term, membership, users and alarms.
func (v *View) SameMetadata(other *View) bool {
	return v.Term == other.Term && v.Members == other.Members && v.Users == other.Users && slices.Equal(v.Alarms, other.Alarms)
}

// View returns the current state. It is cheap; the applier takes a view after each batch of
// entries.
func (m *Machine) View() *View {
	counts := m.counts
	counts.Removed = uint64(m.keys.Removed())
	return &View{
		Keys:    m.keys.View(),
		Leases:  m.leases.View(),
		Users:   m.users.View(),
		Members: m.members.View(),
		Alarms:  m.alarms,
		Applied: m.applied,
		Term:    m.term,
		Swept:   m.keys.Swept(),
		counts:  counts,
		reads:   m.reads,
	}
}

// WithMeter returns a copy of the view that reports key reads to m. The copy is meant for a single
// request.
func (v *View) WithMeter(m mvcc.Meter) *View {
	metered := *v
	metered.Keys = v.Keys.WithMeter(m)
	return &metered
}

// Range executes a RangeRequest.
func (v *View) Range(r *pb.RangeRequest) (*RangeReply, error) {
	v.reads.ranges.Add(1)
	result, err := v.Keys.Range(toQuery(r))
	if err != nil {
		return nil, err
	}
	return rangeReply(result), nil
}

// RangeUpToLimit is like Range, but stops reading at the limit, so Count does not include the
// remaining keys.
func (v *View) RangeUpToLimit(r *pb.RangeRequest) (*RangeReply, error) {
	v.reads.ranges.Add(1)
	q := toQuery(r)
	q.StopAtLimit = true
	result, err := v.Keys.Range(q)
	if err != nil {
		return nil, err
	}
	return rangeReply(result), nil
}
