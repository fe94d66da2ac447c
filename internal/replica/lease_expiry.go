package replica

import (
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
)

const (
	expiryInterval  = 500 * time.Millisecond
	backlogInterval = 50 * time.Millisecond // time until the next scan after a full batch
	expiryBatch     = 500                   // maximum leases revoked in one scan
)

// revocation is a log entry that revokes an expired lease.
type revocation struct {
	id    lease.ID
	entry uint64 // request ID
	data  []byte
}

// expire scans for leases that have expired or need a checkpoint, if a scan is due. It needs no
// confirmation, because a deposed leader's entries cannot be committed once its successor serves.
func (t *leaseTracker) expire() {
	if !t.ready() || t.now.Before(t.nextScan) {
		return
	}
	t.nextScan = t.now.Add(expiryInterval)
	t.retryParked(math.MaxUint64) // A renewal can wait for longer than the TTL. Each attempt extends its lease.
	if !t.member.overloaded(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{}}) {
		t.revoke()
	}
	if !t.member.overloaded(nil) && t.allowCheckpoints(t.member.View().Members) {
		t.checkpoint()
	}
}

// revoke prepares the entries that revoke expired leases.
func (t *leaseTracker) revoke() {
	expired := t.deadlines.Expired(t.now, expiryBatch)
	if len(expired) == expiryBatch {
		t.nextScan = t.now.Add(backlogInterval)
	}
	for _, id := range expired {
		p, err := t.member.ownEntry(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(id)}})
		if err != nil {
			t.logger.Error("failed to revoke an expired lease", "lease", int64(id), "error", err)
			continue
		}
		t.revoking[id] = p.id
		t.revokes = append(t.revokes, revocation{id, p.id, p.data})
	}
}

// takeRevokes returns the revocations to propose. It returns none if this member is not the leader,
// because raft would forward them to the new leader, which may have renewed the leases.
func (t *leaseTracker) takeRevokes() []revocation {
	taken := t.revokes
	t.revokes = nil
	if t.servingTerm == 0 || !t.core.Leading() {
		return nil
	}
	// Skip leases that no longer exist. A grant in the same batch could reuse the ID.
	leases := t.member.View().Leases
	return slices.DeleteFunc(taken, func(rev revocation) bool {
		_, exists := leases.Lease(rev.id)
		_, tracked := t.deadlines.Deadline(rev.id)
		return !exists || !tracked
	})
}

// revocationsProposed records that raft has accepted the revocations. Those that it has not
// accepted are proposed again after the request timeout.
func (t *leaseTracker) revocationsProposed(taken []revocation) {
	for _, r := range taken {
		t.deadlines.Proposed(r.id)
	}
}

// revocationsRejected schedules a retry for the revocations that the state machine rejected. That
// happens if an alarm forbids them, or if authentication was enabled after they were proposed.
func (t *leaseTracker) revocationsRejected(rejected []revocation) {
	for _, r := range rejected {
		if t.revoking[r.id] == r.entry {
			t.deadlines.Rejected(r.id, t.now)
		}
	}
}
