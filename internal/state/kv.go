package state

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state/lease"
	"kvd/internal/state/mvcc"
)

// toQuery converts a RangeRequest to an mvcc.Query.
func toQuery(r *pb.RangeRequest) mvcc.Query {
	return mvcc.Query{
		Span:     mvcc.Span{Key: r.Key, End: r.RangeEnd},
		Revision: r.Revision, Limit: r.Limit,
		KeysOnly: r.KeysOnly, CountOnly: r.CountOnly,
		Order: mvcc.Order(r.SortOrder), Target: mvcc.Target(r.SortTarget),
		MinMod: r.MinModRevision, MaxMod: r.MaxModRevision,
		MinCreate: r.MinCreateRevision, MaxCreate: r.MaxCreateRevision,
	}
}

func rangeReply(p mvcc.RangeResult) *RangeReply {
	return &RangeReply{Revision: p.Revision, KVs: p.KVs, More: p.More, Count: p.Count}
}

// rangeInLog executes a Range that went through the Raft log. A Range changes nothing, so it runs
// only if a caller is waiting for the reply.
func (m *Machine) rangeInLog(r *pb.RangeRequest, needReply bool) Outcome {
	if !needReply {
		return Outcome{Reply: m.emptyReply()}
	}
	m.counts.Ranges++
	result, err := m.keys.View().Range(toQuery(r))
	if err != nil {
		return Outcome{Err: err}
	}
	return Outcome{Reply: rangeReply(result)}
}

// endWrite ends a write transaction and returns its outcome.
func endWrite(w *mvcc.WriteTxn, reply any) Outcome {
	rev, events := w.End()
	return Outcome{Reply: reply, Revision: rev, Events: events}
}

func (m *Machine) put(r *pb.PutRequest) Outcome {
	defer m.counts.endTxn(m.counts.calls())
	w := m.keys.Begin()
	if err := m.checkPut(w, r); err != nil {
		w.End()
		return Outcome{Err: err}
	}
	reply, err := m.runPut(w, r)
	if err != nil {
		w.End()
		return Outcome{Fatal: err}
	}
	return endWrite(w, reply)
}

// checkPut returns an error if a put must be rejected. It reads the current state from w.
func (m *Machine) checkPut(w *mvcc.WriteTxn, r *pb.PutRequest) error {
	if r.Lease != 0 {
		if _, ok := m.leases.Now().Lease(lease.ID(r.Lease)); !ok {
			return lease.ErrNotFound
		}
	}
	if readsPrevious(r) {
		m.counts.Ranges++
	}
	if r.IgnoreValue || r.IgnoreLease {
		if _, ok := w.Item(r.Key); !ok {
			return ErrKeyNotFound
		}
	}
	return nil
}

// runPut runs a put that checkPut has accepted. An error means that the store could not
// be read.
func (m *Machine) runPut(w *mvcc.WriteTxn, r *pb.PutRequest) (*PutReply, error) {
	value := r.Value
	id := r.Lease
	reply := &PutReply{}
	if readsPrevious(r) {
		if item, ok := w.Item(r.Key); ok {
			kv, err := w.KV(item)
			if err != nil {
				return nil, err
			}
			if r.PrevKv {
				reply.Previous = kv
			}
			if r.IgnoreLease {
				id = item.Lease()
			}
			if r.IgnoreValue {
				old, err := mvcc.Parse(kv)
				if err != nil {
					return nil, err
				}
				value = old.Value
			}
		}
	}
	m.counts.Puts++
	m.counts.PutBytes += uint64(len(r.Key) + len(value))
	key, old, existed := w.Put(r.Key, value, id)
	if old != 0 && old != id {
		m.detach(key, old)
	}
	if id != 0 && (old != id || !existed) {
		m.leases.Attach(lease.ID(id), key)
	}
	reply.Revision = w.Revision()
	return reply, nil
}

func (m *Machine) deleteRange(r *pb.DeleteRangeRequest, needReply bool) Outcome {
	defer m.counts.endTxn(m.counts.calls())
	x := m.beginRun(needReply)
	reply, err := x.delete(r)
	if err != nil {
		x.write.End()
		return Outcome{Fatal: err}
	}
	out := endWrite(x.write, reply)
	reply.deferredReads = x.pinDeferred()
	return out
}

// delete executes a deletion. If the previous KeyValues are requested, it first reads them as an
// ordinary range.
func (t *txnRun) delete(r *pb.DeleteRangeRequest) (*DeleteReply, error) {
	span := mvcc.Span{Key: r.Key, End: r.RangeEnd}
	reply := &DeleteReply{}
	t.counts.Deletes++
	if r.PrevKv {
		t.counts.Ranges++
	}
	if r.PrevKv && t.needReply {
		if err := t.readOrDefer(mvcc.Query{Span: span}, reply); err != nil {
			return nil, err
		}
	}
	reply.Deleted = t.write.Delete(span, t.machine.detach)
	reply.Revision = t.write.Revision()
	return reply, nil
}

func (m *Machine) compact(r *pb.CompactionRequest) Outcome {
	if err := m.keys.Compact(r.Revision); err != nil {
		return Outcome{Err: err, AfterSweep: r.Physical && err == mvcc.ErrCompacted} //nolint:errorlint // Compact does not wrap it
	}
	return Outcome{Reply: &CompactReply{Revision: m.keys.Revision()}, AfterSweep: r.Physical}
}

// Prefetch loads the index entries of keys that are about to be used into the CPU cache.
func (m *Machine) Prefetch(keys [][]byte) { m.keys.Prefetch(keys) }

// FirstKey returns the first key in a request, or nil. Most requests use no other key.
func FirstKey(r *Request) []byte {
	switch {
	case r.Put != nil:
		return r.Put.Key
	case r.Txn != nil && len(r.Txn.Compare) > 0:
		return r.Txn.Compare[0].Key
	case r.DeleteRange != nil:
		return r.DeleteRange.Key
	}
	return nil
}
