package maintenance

import (
	"context"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/clock"
	"kvd/internal/member"
	"kvd/internal/metric"
	"kvd/internal/state"
	"kvd/internal/systemd"
)

// restFactor limits the share of time spent on tasks that read all data. After each run, the task
// pauses for at least this many times as long as the run took.
const restFactor = 20

// The results of a corruption check. They are metric labels.
const (
	resultAgreed     = "agreed"
	resultDisagreed  = "disagreed"
	resultIncomplete = "incomplete" // at least one member could not be compared
	resultFailed     = "failed"
)

// checker compares the members' data, raises CORRUPT alarms, and reports changes to those alarms.
type checker struct {
	env
	checked int64       // newest compaction that all members agree on; owned by runCompactions
	alarmed []member.ID // members with a CORRUPT alarm, as last reported; owned by observe

	results  *prometheus.CounterVec
	agreedAt *prometheus.GaugeVec
	corrupt  prometheus.Gauge
}

func newChecker(d env) *checker {
	f := metric.In(d.Registry)
	c := &checker{
		env:      d,
		results:  f.Counters("kvd_corruption_checks_total", "Corruption checks that this member ran as the leader, by result.", "check", "result"),
		agreedAt: f.Gauges("kvd_corruption_check_agreed_timestamp_seconds", "Unix time of the last corruption check in which this member, as the leader, found that all members agree.", "check"),
		corrupt:  f.Gauge("kvd_corrupt", "1 if a CORRUPT alarm is active for this member or for the whole cluster, otherwise 0."),
	}
	for _, check := range []string{"periodic", "compaction"} {
		for _, result := range []string{resultAgreed, resultDisagreed, resultIncomplete, resultFailed} {
			c.results.WithLabelValues(check, result)
		}
	}
	return c
}

func (c *checker) count(check, result string) {
	c.results.WithLabelValues(check, result).Inc()
	if result == resultAgreed {
		c.agreedAt.WithLabelValues(check).SetToCurrentTime()
	}
}

// runPeriodic runs the periodic corruption check while this member is the leader.
func (c *checker) runPeriodic(ctx context.Context) {
	wait := c.o.CorruptCheck
	for clock.Sleep(ctx, wait) == nil {
		began := time.Now()
		c.compare(ctx)
		wait = max(c.o.CorruptCheck, restFactor*time.Since(began))
	}
}

// compare compares all members' hashes at this member's newest revision, and raises an alarm for
// each corrupt member.
func (c *checker) compare(ctx context.Context) {
	v := c.Member.View()
	peers := others(v.Members.Members(), c.ID)
	if c.leading() == 0 || len(peers) == 0 {
		return // only a leader with peers runs the check
	}
	size := len(v.Members.Members())
	found, checked, err := c.findCorrupt(ctx, peers, size)
	if err == nil && len(found) > 0 {
		// The alarm stops the whole cluster, so confirm the finding first. Real corruption shows up
		// in both checks.
		var again []member.ID
		if again, checked, err = c.findCorrupt(ctx, peers, size); err == nil {
			found = slices.DeleteFunc(found, func(id member.ID) bool { return !slices.Contains(again, id) })
		}
	}
	switch {
	case ctx.Err() != nil:
		return
	case err != nil:
		c.count("periodic", resultFailed)
		c.Logger.Warn("failed to check hash KV", "error", err)
		return
	case len(found) > 0:
		c.count("periodic", resultDisagreed)
	case checked == len(peers):
		c.count("periodic", resultAgreed)
	default:
		c.count("periodic", resultIncomplete)
	}
	c.Logger.Info("finished peer corruption check", "number-of-peers-checked", checked)
	c.raise(ctx, found)
}

// findCorrupt returns the corrupt members, and the number of peers that returned a hash.
func (c *checker) findCorrupt(ctx context.Context, peers []member.Member, size int) (wrong []member.ID, checked int, err error) {
	own, view, err := c.ownHash(ctx)
	if err != nil {
		return nil, 0, err
	}
	results := c.hashes(ctx, peers, own.At)
	barrier, cancel := context.WithTimeout(ctx, c.o.RequestTimeout)
	err = c.Member.Barrier(barrier)
	cancel()
	if err != nil {
		return nil, 0, err
	}
	now := c.Member.View().Keys
	again := member.Hash{Hash: own.Hash, Compacted: now.Compacted(), Revision: now.Revision()}
	found := findings{}
	// Hash the local data a second time, but only if there has been no write or compaction since
	// the first hash. Otherwise the two would not be comparable.
	if again.Revision == own.At && again.Compacted == own.Compacted {
		if again, _, err = c.ownHash(ctx); err != nil {
			return nil, 0, err
		}
		if again.Hash != own.Hash && again.At == own.At && again.Compacted == own.Compacted {
			c.Logger.Warn("found hash mismatch", "revision", own.At, "compact-revision", own.Compacted, "hash-1", own.Hash, "hash-2", again.Hash)
			found.add(c.ID)
		}
	}
	asking, cancel := context.WithTimeout(ctx, c.o.RequestTimeout)
	defer cancel()
	found.add(blame(c.ID, diverged(asking, &c.Dependencies, results, own, again), results, size)...)
	for _, a := range results {
		if a.err == nil && c.isAhead(a, again) {
			found.add(a.member.ID)
		}
	}
	results = excludeCompacting(asking, c.Others, view, own, results)
	for _, a := range results {
		if a.err != nil {
			c.Logger.Warn("failed hash kv request", "remote-peer-id", a.member.ID.String(), "requested-revision", own.At, "error", a.err)
			continue
		}
		checked++
	}
	if ruling := judge(c.ID, own, results, size); !ruling.agreed {
		c.logMismatch("same compact revision then hashes must match", own, results, ruling)
		found.add(ruling.accused()...)
	}
	return found.sorted(), checked, nil
}

// isAhead reports whether a member claims a newer revision or compaction than the leader has after
// a barrier. That is impossible for a healthy member, which applies only committed entries.
func (c *checker) isAhead(a hashResult, leader member.Hash) bool {
	id := a.member.ID.String()
	if a.hash.Revision > leader.Revision {
		c.Logger.Warn("revision from follower must be less than or equal to leader's",
			"leader-revision", leader.Revision, "follower-revision", a.hash.Revision, "follower-peer-id", id)
		return true
	}
	if a.hash.Compacted > leader.Compacted {
		c.Logger.Warn("compact revision from follower must be less than or equal to leader's",
			"leader-compact-revision", leader.Compacted, "follower-compact-revision", a.hash.Compacted, "follower-peer-id", id)
		return true
	}
	return false
}

// runCompactions periodically compares the hashes that the members computed during compactions,
// while this member is the leader.
func (c *checker) runCompactions(ctx context.Context) {
	for clock.Sleep(ctx, c.o.CompactHashCheck) == nil {
		if c.leading() != 0 {
			c.compareCompactions(ctx)
		}
	}
}

// compareCompactions checks the unchecked compactions, newest first, until it finds a mismatch or
// one at which all members agree.
func (c *checker) compareCompactions(ctx context.Context) {
	v := c.Member.View()
	peers := others(v.Members.Members(), c.ID)
	size := len(v.Members.Members())
	looked := 0
	for _, h := range v.Keys.CompactionHashes() {
		if h.Revision <= c.checked || len(peers) == 0 || ctx.Err() != nil {
			break
		}
		looked++
		own := member.Hash{Hash: h.Hash, Compacted: h.Previous, At: h.Revision}
		results := c.hashes(ctx, peers, h.Revision)
		if ctx.Err() != nil {
			return
		}
		ruling := judge(c.ID, own, results, size)
		if !ruling.agreed {
			results = c.compacted(ctx, peers, h.Revision)
			if ctx.Err() != nil {
				return
			}
			ruling = judge(c.ID, own, results, size)
		}
		if !ruling.agreed {
			c.count("compaction", resultDisagreed)
			c.logMismatch("Detected compaction hash mismatch", own, results, ruling)
			c.raise(ctx, ruling.accused())
			break
		}
		if ruling.compared == len(peers) {
			c.count("compaction", resultAgreed)
			c.Logger.Info("successfully checked hash on whole cluster", "number-of-peers-checked", len(peers), "revision", h.Revision, "compactRevision", h.Previous)
			c.checked = h.Revision
			break
		}
		c.count("compaction", resultIncomplete)
		c.logSkipped(own, results)
	}
	if looked > 0 {
		c.Logger.Info("finished compaction hash check", "number-of-hashes-checked", looked)
	}
}

func (c *checker) logSkipped(own member.Hash, results []hashResult) {
	for _, a := range results {
		switch {
		case a.err != nil:
			c.Logger.Warn("Skipped peer's hash", "peer-id", a.member.ID.String(), "revision", own.At, "error", a.err)
		case a.hash.Compacted != own.Compacted:
			c.Logger.Warn("Skipped peer's hash", "peer-id", a.member.ID.String(), "revision", own.At,
				"leader-compact-revision", own.Compacted, "peer-compact-revision", a.hash.Compacted)
		}
	}
}

// logMismatch logs every member's hash, which an operator needs to repair the cluster.
func (c *checker) logMismatch(text string, own member.Hash, results []hashResult, ruling verdict) {
	log := c.Logger.With("leader-id", c.ID.String(), "revision", own.At, "compact-revision", own.Compacted,
		"leader-hash", own.Hash, "quorum-exist", ruling.decided)
	if !ruling.decided {
		log.Error("the members' data differs and no quorum agrees on one version; raising the CORRUPT alarm for the whole cluster (member 0)",
			systemd.Message(systemd.MessageDisagree))
	}
	for _, a := range results {
		if a.err == nil && a.hash.Compacted == own.Compacted {
			log.Error(text, "peer-id", a.member.ID.String(), "peer-hash", a.hash.Hash,
				"found-corrupt", slices.Contains(ruling.bad, a.member.ID))
		}
	}
}

// raise raises the CORRUPT alarm for the members that do not have it yet.
func (c *checker) raise(ctx context.Context, ids []member.ID) {
	raised := corrupt(c.Member.View())
	for _, id := range ids {
		if slices.Contains(raised, id) {
			continue
		}
		c.Logger.Error("raising the CORRUPT alarm", "alarmed-member-id", id.String())
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: uint64(id), Alarm: pb.AlarmType_CORRUPT}
		if err := c.propose(ctx, &state.Request{Alarm: alarm}); err != nil && ctx.Err() == nil {
			c.Logger.Error("failed to raise the CORRUPT alarm; the next check will retry", "alarmed-member-id", id.String(), "error", err)
		}
	}
}

// corrupt returns the members that have a CORRUPT alarm, in ascending order.
func corrupt(v *state.View) (ids []member.ID) {
	for _, a := range v.Alarms {
		if a.Type == pb.AlarmType_CORRUPT {
			ids = append(ids, a.Member)
		}
	}
	return ids
}

// observe reports the view's CORRUPT alarms if they have changed.
func (c *checker) observe(v *state.View) {
	if now := corrupt(v); !slices.Equal(now, c.alarmed) {
		c.alarmed = now
		c.corrupt.Set(0)
		if Concerns(now, c.ID) {
			c.corrupt.Set(1)
		}
		c.Corrupt(now)
	}
}

// Concerns reports whether the alarmed IDs include member id, or 0, which stands for the whole
// cluster.
func Concerns(alarmed []member.ID, id member.ID) bool {
	return slices.Contains(alarmed, id) || slices.Contains(alarmed, 0)
}
