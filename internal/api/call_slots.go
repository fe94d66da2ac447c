package api

import (
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/rpc"
)

// gate limits how many calls run at the same time. As they become many, calls of a lower
// priority are refused first, and calls of callers with more than their share. No call waits:
// a client that is refused can try another member at once. Streams of watches and renewals do
// not count; they have limits of their own.
type gate struct {
	running [rpc.Priorities]atomic.Int64
	total   shares // sum of running
	limits  [rpc.Priorities]int64
	ceiling int64 // for callers within their shares
}

// newGate returns a gate for so many calls. Ordinary calls may take seven eighths of
// them, calls of the last priority a quarter. Callers within their shares may go on to
// fifteen sixteenths.
func newGate(limit int) *gate {
	n := int64(limit)
	return &gate{limits: [rpc.Priorities]int64{rpc.Ordinary: max(n*7/8, 1), rpc.First: max(n, 1), rpc.Last: max(n/4, 1)}, ceiling: n * 15 / 16}
}

// acquire reports whether a call may run. If so, release must be called when it has
// ended.
func (g *gate) acquire(p rpc.Priority, a *account) bool {
	if !g.total.acquire(&a.running, 1, g.limits[p], max(g.limits[p], g.ceiling)) {
		return false
	}
	g.running[p].Add(1)
	return true
}

func (g *gate) release(p rpc.Priority, a *account) {
	g.running[p].Add(-1)
	g.total.release(&a.running, 1)
}

// acquireSlot takes a slot for the call, or refuses it. Calls that wait for other clients
// take no slot, because they use nothing meanwhile.
func (m *method) acquireSlot(p rpc.Priority, a *account) error {
	if !m.calls.gate.acquire(p, a) {
		m.calls.metrics.refused[p].Inc()
		return errTooMany
	}
	return nil
}

// acquireSlot takes a slot for a unary call whose caller is known. record releases it.
func (t *trace) acquireSlot() error {
	m := t.method
	if m.rule.marks&mayBlock != 0 {
		return nil
	}
	t.slot = m.priorityOf(t.request)
	err := m.acquireSlot(t.slot, t.account)
	t.holdsSlot = err == nil
	return err
}

func (t *trace) releaseSlot() {
	if t.holdsSlot {
		t.method.calls.gate.release(t.slot, t.account)
		t.holdsSlot = false
	}
}

// bigRange is the number of keys from which on a range request has the last priority.
const bigRange = 1000

// priorityOf returns the priority of a call. It is that of its method, except for range
// requests that may return many keys.
func (m *method) priorityOf(request any) rpc.Priority {
	if r, ok := request.(*pb.RangeRequest); ok && len(r.RangeEnd) > 0 && !r.CountOnly && (r.Limit <= 0 || r.Limit > bigRange) {
		return rpc.Last
	}
	return m.info.Priority
}
