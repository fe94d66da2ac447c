package upkeep

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/state"
)

// raiseForIndex raises this member's NOSPACE alarm if the index has reached its quota. The services
// do so, too, but the index also grows by what other members are asked, whose quota may be larger.
func (u *Upkeep) raiseForIndex(ctx context.Context, bytes int64) {
	if u.o.IndexQuotaBytes <= 0 || bytes < u.o.IndexQuotaBytes {
		return
	}
	err := u.propose(ctx, &state.Request{Alarm: &pb.AlarmRequest{
		MemberID: uint64(u.id), Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE,
	}})
	if err != nil && ctx.Err() == nil {
		u.log.Warn("the index is full and the NOSPACE alarm cannot be raised; trying again", "error", err)
	}
}

// Usage is what counts against this member's two quotas, in bytes.
type Usage struct {
	Database, Index int64
	IndexIsFuller   bool // it has used more of its quota than the database
}

// usage measures both. Percent is that of the fuller one.
func (u *Upkeep) usage(v *state.View) (used Usage, percent int64) {
	used = Usage{Database: u.deps.Space().Used, Index: v.Keys.IndexBytes()}
	database, index := percentOf(used.Database, u.o.QuotaBytes), percentOf(used.Index, u.o.IndexQuotaBytes)
	used.IndexIsFuller = index > database
	return used, max(database, index)
}

// percentOf returns how much of a quota is used; 0 if there is none.
func percentOf(used, quota int64) int64 {
	if quota <= 0 {
		return 0
	}
	return int64(float64(used) / float64(quota) * 100)
}
