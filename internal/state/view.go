package state

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/auth"
	"kvd/internal/lease"
	"kvd/internal/member"
	"kvd/internal/mvcc"
)

// View is the state after an entry. It never changes, and any goroutine may use it. Methods
// that read keys may return mvcc.ErrViewTooOld; then the caller must take a newer view.
type View struct {
	Keys          *mvcc.View
	Leases        lease.View
	Users         *auth.View
	Members       member.View
	Alarms        []Alarm // by type, then member; read-only
	Applied, Term uint64  // the last entry applied
	Swept         int64   // newest compaction whose removals are complete

	counts Counts // without the reads of views
	reads  *readCounts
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

// WithMeter returns the view for a single answer, which m measures.
func (v *View) WithMeter(m mvcc.Meter) *View {
	one := *v
	one.Keys = v.Keys.WithMeter(m)
	return &one
}

// Range answers a RangeRequest.
func (v *View) Range(r *pb.RangeRequest) (*RangeReply, error) {
	v.reads.ranges.Add(1)
	page, err := v.Keys.Range(query(r))
	if err != nil {
		return nil, err
	}
	return rangeReply(page), nil
}

// RangeUpToLimit answers a RangeRequest like Range, but stops reading at the limit, so that
// Count does not cover the keys after it.
func (v *View) RangeUpToLimit(r *pb.RangeRequest) (*RangeReply, error) {
	v.reads.ranges.Add(1)
	q := query(r)
	q.StopAtLimit = true
	page, err := v.Keys.Range(q)
	if err != nil {
		return nil, err
	}
	return rangeReply(page), nil
}
