package maintenance

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/base/metric"
	"kvd/internal/state"
	"kvd/internal/state/lease"
)

// DefragLease is the ID of the lease that serves as a cluster-wide lock for automatic
// defragmentation. It is "kvd-tidy" in ASCII. Only one member's grant can succeed, so no two
// members defragment at once. To kvd and etcd members alike, it is an ordinary lease without keys,
// and it expires if its holder dies.
const DefragLease lease.ID = 0x6b76642d74696479

const (
	// lockTTL is the TTL of the lease. The lock is released after this time if its holder has died,
	// or never learned that the grant succeeded.
	lockTTL = time.Minute
	// lockRenewal is the interval between renewals.
	lockRenewal = 10 * time.Second
	// lockLostAfter is how long the holder trusts its lock, counted from the start of its last
	// successful renewal. It is shorter than lockTTL, to allow for clock drift.
	lockLostAfter = 50 * time.Second
	// maxDefragTime is the time limit of an automatic defragmentation.
	maxDefragTime = 25 * time.Minute
	// leaderChecks is how many consecutive checks the leader skips while the lock is free.
	// Followers take the lock at their first check, so the leader goes last.
	leaderChecks = 3
	// compactionChecks limits how many consecutive checks postpone a defragmentation because a
	// compaction is running. Waiting frees more space, but compactions may follow each other
	// without a pause.
	compactionChecks = 10
	// minDefragPause is the minimum time between two automatic defragmentations of one member.
	minDefragPause = 30 * time.Minute
)

// The reasons for aborting a defragmentation: it has exceeded maxDefragTime, or another member may
// hold the lock by now.
var (
	errDefragTimeout = errors.New("the defragmentation exceeded its time limit")
	errLockLost      = errors.New("the defragmentation lock could not be renewed")
)

// defragmenter defragments the database automatically, one member at a time.
type defragmenter struct {
	env
	logged  logOnce
	results *prometheus.CounterVec
	doneAt  prometheus.Gauge
}

// The results of a defragmentation. They are metric labels.
const (
	defragDone   = "done"
	defragFailed = "failed"
)

func newDefragmenter(e env) *defragmenter {
	f := metric.In(e.Registry)
	results := f.Counters("kvd_auto_defragmentations_total", "Automatic defragmentations of this member's database, by result.", "result")
	results.WithLabelValues(defragDone)
	results.WithLabelValues(defragFailed)
	doneAt := f.Gauge("kvd_auto_defragmentation_last_timestamp_seconds",
		"Unix time at which the last automatic defragmentation succeeded.")
	return &defragmenter{env: e, logged: logOnce{}, results: results, doneAt: doneAt}
}

// run defragments the database when too much of the file is free.
func (d *defragmenter) run(ctx context.Context) {
	idle := 0 // consecutive checks at which defragmentation was needed and could start
	due := 0  // consecutive checks at which defragmentation was needed
	wait := d.options.DefragInterval
	for clock.Sleep(ctx, wait) == nil {
		wait = d.options.DefragInterval
		if !d.worthDefragmenting() {
			idle, due = 0, 0
			continue
		}
		due++
		v := d.Member.View()
		postponed := v.Swept < v.Keys.Compacted() && due <= compactionChecks
		if _, busy := v.Leases.Lease(DefragLease); busy || postponed {
			idle = 0
			continue
		}
		idle++
		if d.leading() != 0 && !d.singleMember(v) && idle <= leaderChecks {
			continue
		}
		began := time.Now()
		if d.tryDefragment(ctx, v) {
			wait = max(minDefragPause, pauseFactor*time.Since(began))
			due = 0
		}
		idle = 0
	}
}

// worthDefragmenting reports whether the free space in the file has reached both thresholds.
func (d *defragmenter) worthDefragmenting() bool {
	s := d.Space()
	return s.Free >= d.options.DefragFreeBytes && float64(s.Free) >= float64(s.Size)*float64(d.options.DefragFreePercent)/100
}

func (d *defragmenter) singleMember(v *state.View) bool { return len(v.Members.Members()) <= 1 }

// tryDefragment defragments the database if there is enough disk space and it can acquire the lock.
// It reports whether it started a defragmentation.
func (d *defragmenter) tryDefragment(ctx context.Context, v *state.View) bool {
	if err := d.CheckDiskSpace(d.Space().Used); err != nil {
		if d.logged.changed("defragment", err.Error()) {
			d.Logger.Warn("skipping automatic defragmentation: not enough disk space for a copy of the database", "error", err)
		}
		return false
	}
	delete(d.logged, "defragment")
	limited, cancel := context.WithTimeoutCause(ctx, maxDefragTime, errDefragTimeout)
	defer cancel()
	if !d.singleMember(v) {
		began := time.Now()
		err := d.propose(ctx, state.NewGrant(int64(DefragLease), int64(lockTTL/time.Second)))
		if err != nil { // Another member has the lock, or the proposal failed. Retry at a later check.
			d.Logger.Debug("failed to acquire the defragmentation lock", "error", err)
			return false
		}
		defer func() {
			if !errors.Is(context.Cause(limited), errLockLost) { // A lost lock may belong to another member by now.
				d.releaseLock(ctx)
			}
		}()
		var lose context.CancelCauseFunc
		limited, lose = context.WithCancelCause(limited)
		var keeping sync.WaitGroup
		keeping.Go(func() { d.renewLock(limited, began, lose) })
		defer keeping.Wait()
		defer lose(nil)
	}
	d.defragment(limited)
	return true
}

// renewLock renews the lock until ctx is done. It calls lose if the lease is gone, or renewals have
// failed for too long. The argument validAt is a time at which the lock was known to be valid.
func (d *defragmenter) renewLock(ctx context.Context, validAt time.Time, lose context.CancelCauseFunc) {
	for clock.Sleep(ctx, lockRenewal) == nil {
		began := time.Now()
		within, cancel := context.WithDeadline(ctx, validAt.Add(lockLostAfter))
		err := d.Renew(within, DefragLease)
		cancel()
		switch {
		case err == nil:
			validAt = began
		case errors.Is(err, lease.ErrNotFound), time.Since(validAt) >= lockLostAfter:
			lose(errLockLost)
			return
		}
	}
}

func (d *defragmenter) defragment(ctx context.Context) {
	began := time.Now()
	before := d.Space()
	d.Logger.Info("starting automatic defragmentation: much of the database file is free",
		"size-bytes", before.Size, "free-bytes", before.Free)
	if err := d.Defragment(ctx); err != nil {
		if cause := context.Cause(ctx); cause != nil {
			err = cause
		}
		d.results.WithLabelValues(defragFailed).Inc()
		d.Logger.Warn("automatic defragmentation failed; the database is unchanged", "took", time.Since(began), "error", err)
		return
	}
	d.results.WithLabelValues(defragDone).Inc()
	d.doneAt.SetToCurrentTime()
	d.Logger.Info("defragmented", "took", time.Since(began), "size-bytes-before", before.Size, "size-bytes", d.Space().Size)
}

// releaseLock revokes the lease, even during shutdown. If that fails, the lease expires later.
func (d *defragmenter) releaseLock(ctx context.Context) {
	err := d.propose(context.WithoutCancel(ctx), &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(DefragLease)}})
	if err != nil {
		d.Logger.Warn("failed to release the defragmentation lock; it will be released when its lease expires", "error", err)
	}
}
