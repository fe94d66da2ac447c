// Package ship writes backups: it uploads a member's Raft log and snapshots to a target, audits and
// verifies what is there, and removes what has expired.
//
// A member runs a [Sender]. A [Recorder] writes the same format from watch events, for a cluster whose
// log is not accessible. Package backup defines the format, and its DESIGN.md describes the protocol.
package ship

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/backup"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// Options configure a Sender or a Recorder. A zero field takes the default given in its comment.
type Options struct {
	Interval          time.Duration // time between segments; 5 s
	HeartbeatInterval time.Duration // time between segments while the cluster is idle; 1 min
	SegmentBytes      int           // entry bytes per segment, unless a single entry is larger; 8 MiB
	SnapshotBytes     int64         // minimum segment bytes that trigger a new snapshot; 128 MiB
	SnapshotRate      int64         // bytes per second at which a snapshot is read; 32 MiB
	SnapshotInterval  time.Duration // maximum time between snapshots; 23 h
	AuditInterval     time.Duration // time between audits; 1 min
	RemovalInterval   time.Duration // time between removals of expired objects; 1 h
	MergeInterval     time.Duration // maximum time between merges of small segments; 1 h
	MergeFrom         int           // minimum number of segments in a merge; 8
	TimestampInterval time.Duration // resolution of points in time; 1 s
	VerifyRetry       time.Duration // minimum time between verifications, and maximum backoff; 1 h

	Forced    bool           // this start has removed the other members, so the first session starts a new generation
	Retention Retention      // the zero value removes nothing
	Repairs   *RepairLimiter // shared by successive Recorders; a new one for each target
	// Verify runs restore.Verify for the named hash object of the backup at url, without slowing the
	// member down. It returns ErrVerifySkipped if the verification could not run. If Verify is nil,
	// backups are not verified.
	Verify  func(ctx context.Context, url, hash string) error
	Keys    backup.Keys // encryption keys; without Keys and KeyFile, nothing is encrypted
	KeyFile string      // read if Keys is empty; nothing is uploaded until the read succeeds
	Run     string      // identifies the process of a Recorder; empty for a member

	MinLeaseTTL int64 // as in state.Options
	MaxLearners int
}

func (o *Options) complete() {
	o.Interval = cmp.Or(o.Interval, 5*time.Second)
	o.HeartbeatInterval = cmp.Or(o.HeartbeatInterval, time.Minute)
	o.SegmentBytes = cmp.Or(o.SegmentBytes, 8<<20)
	o.SnapshotBytes = cmp.Or(o.SnapshotBytes, 128<<20)
	o.SnapshotRate = cmp.Or(o.SnapshotRate, 32<<20)
	o.SnapshotInterval = cmp.Or(o.SnapshotInterval, 23*time.Hour)
	o.AuditInterval = cmp.Or(o.AuditInterval, time.Minute)
	o.RemovalInterval = cmp.Or(o.RemovalInterval, time.Hour)
	o.MergeInterval = cmp.Or(o.MergeInterval, time.Hour)
	o.MergeFrom = cmp.Or(o.MergeFrom, 8)
	o.TimestampInterval = cmp.Or(o.TimestampInterval, time.Second)
	o.VerifyRetry = cmp.Or(o.VerifyRetry, time.Hour)
}

// Dependencies give a Sender access to the member that it backs up.
type Dependencies struct {
	Replica  *replica.Replica
	Log      *wal.Log
	Cluster  member.ClusterID
	Logger   *slog.Logger
	Registry prometheus.Registerer // nil disables metrics
	// CheckUnencrypted, if not nil, is called before each session without a key. An error stalls the
	// backup.
	CheckUnencrypted func(context.Context) error
}

// memberTimeout limits each request to the member. Targets apply their own timeouts.
const memberTimeout = time.Minute

// isLeader reports whether the member is the leader and view includes an entry of its term. Such a
// view includes every entry that earlier leaders committed.
func (d *Dependencies) isLeader(view *state.View) bool {
	status := d.Replica.Status()
	return status.Leading() && view.Term == status.Term
}

// barrier returns once the member has applied every entry that was committed before the call.
func (d *Dependencies) barrier(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	if err := d.Replica.Barrier(ctx); err != nil {
		return fmt.Errorf("confirm that this member is still the leader: %w", err)
	}
	return nil
}
