package maintenance

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
)

// raiseForIndex raises this member's NOSPACE alarm if the index has reached its quota. The API
// services raise it too, but only for writes sent to this member. The index also grows through
// writes sent to other members, whose quota may be larger. A learner raises no alarm, because the
// cluster does not depend on it.
func (q *quotaMonitor) raiseForIndex(ctx context.Context, v *state.View, bytes int64) {
	self, known := v.Members.Member(q.ID)
	if q.options.IndexQuotaBytes <= 0 || bytes < q.options.IndexQuotaBytes || !known || self.Learner {
		return
	}
	err := q.propose(ctx, &state.Request{Alarm: &pb.AlarmRequest{
		MemberID: uint64(q.ID), Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE,
	}})
	if err != nil && ctx.Err() == nil {
		q.Logger.Warn("the index has reached its quota, but raising the NOSPACE alarm failed; retrying", "error", err)
	}
}

// Usage is what counts against this member's two quotas, in bytes.
type Usage struct {
	Database, Index int64
	IndexIsFuller   bool // the index has used a larger share of its quota than the database
}

// usage returns the current usage, and the higher of the two quota percentages.
func (q *quotaMonitor) usage(v *state.View) (used Usage, percent int64) {
	used = Usage{Database: q.Space().Used, Index: v.Keys.IndexBytes()}
	database := percentOf(used.Database, q.options.QuotaBytes)
	index := percentOf(used.Index, q.options.IndexQuotaBytes)
	used.IndexIsFuller = index > database
	return used, max(database, index)
}

// Undersized reports whether this member is a learner whose database or index has reached its quota.
// As a voter, it would raise the NOSPACE alarm and stop the writes of the whole cluster. The result
// is false during an alarm, so that a full cluster can still replace a member. It is safe for
// concurrent use.
func (m *Manager) Undersized() bool {
	v := m.env.Member.View()
	if self, _ := v.Members.Member(m.env.ID); !self.Learner || len(v.Alarms) > 0 || m.env.Space == nil {
		return false
	}
	_, percent := m.quotas.usage(v)
	return percent >= 100
}

// percentOf returns used as a percentage of quota, or 0 if there is no quota.
func percentOf(used, quota int64) int64 {
	if quota <= 0 {
		return 0
	}
	return int64(float64(used) / float64(quota) * 100)
}
