package state

import (
	"iter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/wire"
	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
)

// fieldFinalTTL is a kvd extension field of LeaseGrantRequest, which etcd ignores. It indicates
// that the proposer has already raised the TTL to the minimum.
const fieldFinalTTL = 52379

// NewGrant returns a command that grants a lease of ttl seconds, regardless of the minimum TTL of
// the member that applies it.
func NewGrant(id, ttl int64) *Request {
	r := &pb.LeaseGrantRequest{ID: id, TTL: ttl}
	r.ProtoReflect().SetUnknown(wire.AppendInt(nil, fieldFinalTTL, 1))
	return &Request{LeaseGrant: r}
}

func hasFinalTTL(r *pb.LeaseGrantRequest) bool {
	return wire.Find(r.ProtoReflect().GetUnknown(), fieldFinalTTL).Uint != 0
}

func (m *Machine) grant(r *pb.LeaseGrantRequest) Outcome {
	minTTL := int64(1)
	if !hasFinalTTL(r) {
		minTTL = max(m.options.MinLeaseTTL, 1)
	}
	l, err := m.leases.Grant(lease.ID(r.ID), r.TTL, minTTL, m.batch)
	if err != nil {
		return Outcome{Err: err}
	}
	m.counts.Granted++
	return Outcome{
		Reply:  &GrantReply{Revision: m.keys.Revision(), ID: l.ID, TTL: l.TTL},
		Leases: []LeaseChange{{Lease: l}},
	}
}

// revoke revokes a lease and deletes its keys in one revision.
func (m *Machine) revoke(r *pb.LeaseRevokeRequest) Outcome {
	id := lease.ID(r.ID)
	if err := m.leases.Revoke(id, m.batch); err != nil {
		return Outcome{Err: err}
	}
	m.counts.Revoked++
	defer m.counts.endTxn(m.counts.calls())
	w := m.keys.Begin()
	leases := m.leases.Now()
	m.counts.Deletes += uint64(w.DeleteSet(mvcc.KeySet{
		All: func(yield func(mvcc.Key) bool) {
			leases.Attached(id)(func(key lease.Key) bool { return yield(key.(mvcc.Key)) })
		},
		Len: leases.CountAttached(id), Last: func() string { return leases.LastAttached(id).Name() },
	}, m.detach))
	out := endWrite(w, nil)
	out.Reply = &RevokeReply{Revision: out.Revision}
	out.Leases = []LeaseChange{{Lease: lease.Lease{ID: id}, Ended: true}}
	return out
}

func (m *Machine) detach(key mvcc.Key, id int64) { m.leases.Detach(lease.ID(id), key) }

// LeaseKeys returns the keys of a lease, in order.
func (v *View) LeaseKeys(id lease.ID) iter.Seq[string] { return leaseKeys(v.Leases, v.Keys, id) }

// leaseKeys yields the keys attached to a lease, omitting bulk-deleted keys that have not been
// detached yet. Members detach those keys at different times, so no outcome may depend on them.
// The keys argument may be nil if all bulk-deleted keys have been detached.
func leaseKeys(leases lease.View, keys *mvcc.View, id lease.ID) iter.Seq[string] {
	return func(yield func(string) bool) {
		filter := keys != nil && keys.Unsettled()
		for key := range leases.Attached(id) {
			if (!filter || keys.HasLease(key.Name(), int64(id))) && !yield(key.Name()) {
				return
			}
		}
	}
}

func (m *Machine) checkpoint(r *pb.LeaseCheckpointRequest) Outcome {
	out := Outcome{Reply: m.emptyReply()}
	for _, c := range r.Checkpoints {
		m.leases.Checkpoint(lease.ID(c.ID), c.Remaining_TTL, m.batch)
		if l, ok := m.leases.Now().Lease(lease.ID(c.ID)); ok {
			out.Leases = append(out.Leases, LeaseChange{Lease: l})
		}
	}
	return out
}
