package maintenance

import (
	"context"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/base/etcdversion"
	"kvd/internal/state"
	"kvd/internal/state/member"
)

const (
	// mixedInterval is how often a member checks whether the cluster has etcd members.
	mixedInterval = time.Second
	// clearsPerEntry is the maximum number of lease checkpoints that one log entry clears.
	clearsPerEntry = 1000
)

// Programs returns the program that another member ran when it last connected. It returns false if
// the member has not connected since this member started. It must not block.
type Programs func(member.ID) (member.Program, bool)

// AllowCheckpoints reports whether this member, as the leader, may write lease checkpoints. It may
// not if etcd could become the leader, now or after a rollback, because etcd by default never
// clears a checkpoint. An etcd leader would then renew a lease only for the checkpoint's remaining
// time, although it responds with the full TTL.
func (programs Programs) AllowCheckpoints(members member.View, self member.ID) bool {
	for _, m := range members.Members() {
		if p, _ := programs(m.ID); m.ID != self && !p.Kvd {
			return false
		}
	}
	return !members.Downgrade().Enabled && !members.ClusterVersion().Held()
}

// seesEtcd reports whether any member is known to run etcd.
func (programs Programs) seesEtcd(members member.View) bool {
	for _, m := range members.Members() {
		if p, known := programs(m.ID); known && !p.Kvd {
			return true
		}
	}
	return false
}

// watchMixedCluster handles the hazards of running next to etcd. It runs on followers too, because
// the leader may be an etcd member.
//
// If checkpoints are disabled, the leader also clears those that earlier leaders have written,
// because etcd may later run on the data or on a snapshot. Once per term is enough for that.
func (e *env) watchMixedCluster(ctx context.Context) {
	warned := logOnce{}
	var clearedTerm uint64
	for range clock.Polls(ctx, mixedInterval) {
		v := e.Member.View()
		e.warnOfSkippedChecks(v, warned)
		if v.Members.Downgrade().Enabled || e.Programs.seesEtcd(v.Members) {
			e.clearCheckpoints(ctx)
			continue
		}
		if term := e.leading(); !e.options.LeaseCheckpoints && term > clearedTerm && e.clearCheckpoints(ctx) {
			clearedTerm = term
		}
	}
}

// clearCheckpoints clears all lease checkpoints, and reports whether it has succeeded. Clearing can
// only extend a lease, so it is safe for several members to do it at once, or with an outdated view.
func (e *env) clearCheckpoints(ctx context.Context) bool {
	if e.Member.Status().Leader == 0 {
		return false
	}
	for ids := range slices.Chunk(e.Member.View().Leases.Checkpointed(), clearsPerEntry) {
		request := &pb.LeaseCheckpointRequest{}
		for _, id := range ids {
			request.Checkpoints = append(request.Checkpoints, &pb.LeaseCheckpoint{ID: int64(id)})
		}
		if err := e.propose(ctx, &state.Request{LeaseCheckpoint: request}); err != nil {
			if ctx.Err() == nil {
				e.Logger.Warn("failed to clear lease checkpoints, which would shorten leases under an etcd leader; retrying", "error", err)
			}
			return false
		}
		e.Logger.Info("cleared lease checkpoints, which would shorten leases under an etcd leader", "leases", len(ids))
	}
	return true
}

// warnOfSkippedChecks logs each member that would apply transactions which this member rejects.
func (e *env) warnOfSkippedChecks(v *state.View, warned logOnce) {
	for _, m := range v.Members.Members() {
		p, _ := e.Programs(m.ID)
		if !v.Users.Enabled() || !etcdversion.SkipsTxnPermissionChecks(p.Version) {
			delete(warned, m.ID.String())
			continue
		}
		if warned.changed(m.ID.String(), p.Version) {
			e.Logger.Warn("authentication is enabled, and a member runs an etcd version "+
				"that applies transactions which kvd rejects for lack of permission, "+
				"so the members' data can diverge; upgrade that member to etcd 3.5.30, 3.6.11 or later, or replace it with kvd",
				"remote-member-id", m.ID.String(), "remote-member-version", p.Version)
		}
	}
}
