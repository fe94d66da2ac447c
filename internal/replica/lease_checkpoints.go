package replica

import (
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/lease"
)

const (
	checkpointsPerEntry = 1000 // leases in one log entry
	checkpointEntries   = 500  // maximum entries proposed in one scan
)

// checkpoint writes the remaining TTL of long-lived leases to the Raft log, so that the next leader
// does not restart them with their full TTL. A checkpoint that raft drops is proposed again after
// the request timeout.
func (t *leaseTracker) checkpoint() {
	view := t.member.View()
	maps.DeleteFunc(t.checkpoints, func(_ lease.ID, index uint64) bool { return index <= view.Applied })
	for range checkpointEntries {
		due := t.deadlines.DueCheckpoints(view.Leases, t.now, checkpointsPerEntry)
		if len(due) == 0 {
			return
		}
		due = slices.DeleteFunc(due, func(c lease.Checkpoint) bool { return t.checkpoints[c.ID] != 0 })
		if len(due) > 0 {
			t.appendCheckpoints(due)
		}
	}
}

// appendCheckpoints appends one entry to this leader's log. The entry bypasses the inbox, from where
// it could be forwarded to a later leader that has renewed the leases.
func (t *leaseTracker) appendCheckpoints(due []lease.Checkpoint) {
	request := &pb.LeaseCheckpointRequest{}
	for _, c := range due {
		request.Checkpoints = append(request.Checkpoints, &pb.LeaseCheckpoint{ID: int64(c.ID), Remaining_TTL: c.Remaining})
	}
	p, err := t.member.ownEntry(&state.Request{LeaseCheckpoint: request})
	if err != nil {
		t.logger.Warn("failed to checkpoint leases", "leases", len(due), "error", err)
		return
	}
	index, accepted := t.core.AppendAsLeader(&raftpb.Entry{Data: p.data})
	if !accepted {
		return
	}
	for _, c := range due {
		t.checkpoints[c.ID] = index
	}
}

// reset clears a lease's checkpoint and then renews the lease. If the checkpoint stayed, the next
// leader would give the lease less time than the renewal promised. Concurrent renewals of the lease
// wait for the same entry.
func (t *leaseTracker) reset(id lease.ID, respond reply[int64]) {
	t.resets[id] = append(t.resets[id], respond)
	if len(t.resets[id]) > 1 {
		return
	}
	request := &pb.LeaseCheckpointRequest{Checkpoints: []*pb.LeaseCheckpoint{{ID: int64(id)}}}
	t.propose(&state.Request{LeaseCheckpoint: request}, func(err error) {
		for _, respond := range t.takeResets(id) {
			if err != nil {
				respond(0, err)
			} else {
				t.renew(id, lease.Observation{}, respond)
			}
		}
	})
}

func (t *leaseTracker) takeResets(id lease.ID) []reply[int64] {
	waiting := t.resets[id]
	delete(t.resets, id)
	return waiting
}
