package step

import (
	"encoding/binary"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
)

const (
	leaseIDs = 5
	stepTime = 10 * time.Millisecond // the duration of one step, for leases
	maxTTL   = 4                     // seconds: 400 steps
	// A new leader extends leases by this much, because the old leader may take that long to
	// notice.
	handover    = 25 * time.Second
	maxExpiries = 10
)

// clock returns the time by which leases expire. It is the same on all members.
func (w *world) clock() time.Time { return time.Unix(0, 0).Add(time.Duration(w.now) * stepTime) }

// promises records what lease holders were promised, and the origin of each request.
type promises struct {
	until   map[lease.ID]time.Time // A lease must not expire before this time.
	asked   map[uint64]time.Time   // time of each grant, by request ID
	expired map[uint64]uint64      // the leader that proposed each expiry, by request ID
	applied uint64                 // Entries up to this index have been checked.
	newest  int64                  // the newest lease ID

	granted, renewed, ended int
}

func newPromises() promises {
	return promises{until: map[lease.ID]time.Time{}, asked: map[uint64]time.Time{}, expired: map[uint64]uint64{}}
}

// lease makes a client grant, renew, use or revoke a lease.
func (w *world) lease() {
	n := w.some(isRunning)
	if n == nil {
		return
	}
	// IDs are never reused, because a revocation entry identifies its lease only by ID.
	id := lease.ID(max(1, w.promises.newest-int64(w.random.IntN(leaseIDs))))
	switch w.random.IntN(12) {
	case 0, 1, 2:
		w.promises.newest++
		id = lease.ID(w.promises.newest)
		ttl := int64(w.random.IntN(maxTTL) + 1)
		w.promises.asked[w.request+1] = w.clock()
		w.tracef("member %d: lease %d for %d s, request %d", n.id, id, ttl, w.request+1)
		w.propose(n, nil, &state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: int64(id), TTL: ttl}})
	case 3:
		w.propose(n, nil, &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(id)}})
	case 4:
		w.propose(n, nil, &state.Request{Put: &pb.PutRequest{Key: fmt.Append(nil, "leased", id, w.request%3), Lease: int64(id)}})
	default:
		n.renew(id)
	}
}

// trackLeadership starts or stops tracking lease deadlines. A leader tracks them once it has applied all
// entries from earlier terms.
func (n *node) trackLeadership() {
	switch {
	case n.led == 0 && n.inOffice:
		n.inOffice = false
		if n.w.bug != staleDeadlines {
			n.deadlines.Clear()
		}
	case n.led != 0 && !n.inOffice:
		n.inOffice, n.doubts = true, 0
		n.deadlines.Promote(n.view.Leases, n.w.clock(), handover)
		for _, l := range n.view.Leases.All() { // Its holder may have renewed it at the old leader.
			n.w.promises.promise(l.ID, n.w.clock().Add(time.Duration(l.TTL)*time.Second))
		}
	}
}

// suspendLeases is called on a leader that was paused. It makes no decisions about leases until a ReadIndex
// round confirms its leadership.
func (n *node) suspendLeases() {
	n.w.request++
	n.doubts = n.w.request
	var id [8]byte
	binary.BigEndian.PutUint64(id[:], n.doubts)
	n.core.Read(id)
	n.work()
}

func (n *node) renew(id lease.ID) {
	now := n.w.clock()
	at, known := n.deadlines.Deadline(id)
	found, ok := n.view.Leases.Lease(id)
	if !n.inOffice || n.doubts != 0 || !known || !ok || !at.After(now) {
		return
	}
	until := now.Add(time.Duration(found.TTL) * time.Second)
	if !until.Before(at) { // A new leader's extension is kept.
		n.deadlines.Set(id, until)
	}
	n.w.promises.promise(id, until)
	n.w.promises.renewed++
	n.w.tracef("member %d renews lease %d", n.id, id)
}

// expire proposes the revocation of expired leases.
func (n *node) expire() {
	if (!n.inOffice || n.doubts != 0) && n.w.bug != staleDeadlines {
		return
	}
	for _, id := range n.deadlines.Expired(n.w.clock(), maxExpiries) {
		n.w.tracef("member %d finds lease %d at its end, request %d", n.id, id, n.w.request+1)
		n.w.promises.expired[n.w.request+1] = n.id
		if n.w.propose(n, nil, &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(id)}}) {
			n.deadlines.Proposed(id)
		}
	}
}

// follow handles the lease changes of an applied entry.
func (n *node) follow(index, request uint64, changes []state.LeaseChange) {
	for _, c := range changes {
		n.w.promises.judge(n.w, index, request, c)
		switch {
		case c.Ended:
			n.deadlines.Remove(c.Lease.ID)
		case n.inOffice:
			if _, known := n.deadlines.Deadline(c.Lease.ID); !known {
				n.deadlines.Set(c.Lease.ID, n.w.clock().Add(time.Duration(c.Lease.TTL)*time.Second))
			}
		}
	}
}

func (p *promises) promise(id lease.ID, until time.Time) {
	if until.After(p.until[id]) {
		p.until[id] = until
	}
}

// judge checks, when an entry is first applied, that no leader has revoked a lease earlier than its
// holder was promised.
func (p *promises) judge(w *world, index, request uint64, c state.LeaseChange) {
	if index <= p.applied {
		return
	}
	p.applied = index
	id := c.Lease.ID
	w.tracef("entry %d, request %d: lease %d, ended: %v", index, request, id, c.Ended)
	if !c.Ended {
		p.granted++
		p.until[id] = p.asked[request].Add(time.Duration(c.Lease.TTL) * time.Second)
		return
	}
	if by, itself := p.expired[request]; itself {
		p.ended++
		w.check(!w.clock().Before(p.until[id]), "member %d has ended lease %d %v early", by, id, p.until[id].Sub(w.clock()))
	}
	delete(p.until, id)
}
