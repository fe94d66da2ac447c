package maintenance

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/clock"
	"kvd/internal/base/metric"
	"kvd/internal/base/parallel"
	"kvd/internal/health"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/systemd"
)

// pauseFactor limits the share of time spent on tasks that read all data. After each run, the task
// pauses for at least this many times as long as the run took.
const pauseFactor = 20

// The results of a corruption check. They are metric labels.
const (
	resultAgreed     = "agreed"
	resultDisagreed  = "disagreed"
	resultIncomplete = "incomplete" // at least one member could not be compared
	resultFailed     = "failed"
)

// corruptionChecker compares the members' data, raises CORRUPT alarms, and reports changes to those alarms.
type corruptionChecker struct {
	env
	checked int64       // newest compaction that all members agree on; owned by runCompactions
	alarmed []member.ID // members with a CORRUPT alarm, as last reported; owned by observe
	missing missingHashes

	results  *prometheus.CounterVec
	agreedAt *prometheus.GaugeVec
	corrupt  prometheus.Gauge
}

func newCorruptionChecker(e env) *corruptionChecker {
	f := metric.In(e.Registry)
	c := &corruptionChecker{
		env: e,
		results: f.Counters("kvd_corruption_checks_total",
			"Corruption checks that this member ran as the leader, by result.", "check", "result"),
		agreedAt: f.Gauges("kvd_corruption_check_agreed_timestamp_seconds",
			"Unix time of the last corruption check in which this member, as the leader, found that all members agree.", "check"),
		corrupt: f.Gauge("kvd_corrupt", "1 if a CORRUPT alarm is active for this member or for the whole cluster, otherwise 0."),
	}
	for _, check := range []string{"periodic", "compaction"} {
		for _, result := range []string{resultAgreed, resultDisagreed, resultIncomplete, resultFailed} {
			c.results.WithLabelValues(check, result)
		}
	}
	return c
}

// runPeriodic runs the periodic corruption check while this member is the leader.
func (c *corruptionChecker) runPeriodic(ctx context.Context) {
	wait := c.options.CorruptCheck
	for clock.Sleep(ctx, wait) == nil {
		began := time.Now()
		c.compare(ctx)
		wait = max(c.options.CorruptCheck, pauseFactor*time.Since(began))
	}
}

// compare compares all members' data at this member's newest revision, and raises an alarm for each
// corrupt member.
func (c *corruptionChecker) compare(ctx context.Context) {
	members := c.Member.View().Members.Members()
	peers := others(members, c.ID)
	if c.leading() == 0 || len(peers) == 0 {
		return // only a leader with peers runs the check
	}
	found, err := c.findCorrupt(ctx, members)
	if first := found.corrupt; len(first) > 0 {
		// The alarm stops the whole cluster, so confirm the finding first. Real corruption shows up
		// in both checks.
		found, err = c.findCorrupt(ctx, members)
		found.corrupt = slices.DeleteFunc(found.corrupt, func(id member.ID) bool { return !slices.Contains(first, id) })
	}
	switch {
	case ctx.Err() != nil:
	case err != nil:
		c.results.WithLabelValues("periodic", resultFailed).Inc()
		c.Logger.Warn("failed to check hash KV", "error", err)
	default:
		c.Logger.Info("finished peer corruption check", "number-of-peers-checked", found.compared)
		c.conclude(ctx, "periodic", found, len(peers))
	}
}

// findCorrupt compares the members' hashes and revisions once.
func (c *corruptionChecker) findCorrupt(ctx context.Context, members []member.Member) (checkResult, error) {
	var hashed *state.View
	recordView := func() *state.View {
		hashed = c.Member.View()
		return hashed
	}
	own, err := OwnHash(ctx, recordView, c.Member.Flush, 0)
	if err != nil {
		return checkResult{}, err
	}
	results := c.hashes(ctx, others(members, c.ID), own.Request())
	barrier, cancel := context.WithTimeout(ctx, c.options.RequestTimeout)
	defer cancel()
	if err := c.Member.Barrier(barrier); err != nil {
		return checkResult{}, err
	}
	now := c.Member.View().Keys
	ctx, cancel = context.WithTimeout(ctx, c.options.RequestTimeout)
	defer cancel()
	results = parallel.Map(results, func(a hashResult) hashResult {
		if reason := c.divergence(ctx, a, own, now); reason != "" {
			c.Logger.Error("a member's revisions have diverged from the leader's: "+reason, "remote-peer-id", a.member.ID.String())
			a.diverged = true
		}
		return a
	})
	results = excludeCompacting(ctx, c.Others, hashed, own, results)
	logResults(c.Logger, own, results)
	return compareHashes(members, c.ID, c.marker.isSet(), own, results), nil
}

// divergence returns why a member's revisions cannot come from the log of this member, the leader, or
// "". The argument now is this member's keyspace after a barrier that followed the member's response.
// No healthy member can have been ahead of it, because members apply only committed entries.
func (c *corruptionChecker) divergence(ctx context.Context, a hashResult, own member.Hash, now *mvcc.View) string {
	hasCompacted := errors.Is(a.err, mvcc.ErrCompacted)
	switch {
	case a.err != nil && !hasCompacted && !errors.Is(a.err, mvcc.ErrFuture):
		return "" // the member is unreachable
	case a.err == nil && a.hash.Revision > now.Revision():
		return fmt.Sprintf("the member has revision %d, but the cluster has not reached it", a.hash.Revision)
	case a.err == nil && a.hash.Compacted > now.Compacted(), hasCompacted && now.Compacted() < own.At:
		return fmt.Sprintf("the member has compacted beyond revision %d, but the cluster has not", now.Compacted())
	}
	r, err := c.Others.Report(ctx, a.member)
	if history := c.History(); err == nil && r.Cluster == c.Cluster && history.Contradicts(r.History) {
		return fmt.Sprintf("the member has %s, but the leader has %s", r.History, history)
	}
	if lacksRevision(ctx, c.Others, a, own) {
		return fmt.Sprintf("the member has applied all entries, but has not reached revision %d", own.At)
	}
	return ""
}

// runCompactions periodically compares the hashes that the members computed during compactions,
// while this member is the leader. Every member reports if it has none to compare.
func (c *corruptionChecker) runCompactions(ctx context.Context) {
	for clock.Sleep(ctx, c.options.CompactHashCheck) == nil {
		if c.missing.observe(c.Member.View()) {
			c.Logger.Warn(health.New(health.HashesMissing).WithRemedy())
		}
		if c.leading() != 0 {
			c.compareCompactions(ctx)
		}
	}
}

// compareCompactions checks the unchecked compactions, newest first, until it finds a mismatch or
// one at which all members agree.
func (c *corruptionChecker) compareCompactions(ctx context.Context) {
	v := c.Member.View()
	members := v.Members.Members()
	peers := others(members, c.ID)
	for _, h := range v.Keys.CompactionHashes() {
		if h.Revision <= c.checked || len(peers) == 0 {
			return
		}
		own := member.Hash{Hash: h.Hash, Compacted: h.Previous, At: h.Revision}
		results := c.hashes(ctx, peers, h.Revision)
		if slices.ContainsFunc(results, func(a hashResult) bool { return a.differs(own) }) {
			results = c.compacted(ctx, peers, h.Revision)
		}
		if ctx.Err() != nil {
			return
		}
		logResults(c.Logger, own, results)
		switch c.conclude(ctx, "compaction", compareHashes(members, c.ID, c.marker.isSet(), own, results), len(peers)) {
		case resultAgreed:
			c.Logger.Info("successfully checked hash on whole cluster",
				"number-of-peers-checked", len(peers), "revision", h.Revision, "compactRevision", h.Previous)
			c.checked = h.Revision
			return
		case resultDisagreed:
			return
		}
	}
}

// hashes requests the members' hashes at rev.
func (c *corruptionChecker) hashes(ctx context.Context, of []member.Member, rev int64) []hashResult {
	ctx, cancel := context.WithTimeout(ctx, c.options.HashTimeout)
	defer cancel()
	return requestHashes(ctx, c.Others, of, rev)
}

// errNotCompacted means that a member has not reached the compaction, so its hash is not
// comparable.
var errNotCompacted = errors.New("the member has not compacted to this revision yet")

// compacted is like hashes, but excludes the members that have not compacted to rev. If the
// keyspace is empty, such a member returns a different hash without being corrupt.
func (c *corruptionChecker) compacted(ctx context.Context, of []member.Member, rev int64) []hashResult {
	newest := c.hashes(ctx, of, 0) // unlike the hash at rev, this reveals each member's last compaction
	results := c.hashes(ctx, of, rev)
	for i, n := range newest {
		switch {
		case n.err != nil:
			results[i].err = n.err
		case n.hash.Compacted < rev:
			results[i].err = errNotCompacted
		}
	}
	return results
}

// conclude counts the result of a check and returns it. It raises the alarms that the check calls for.
func (c *corruptionChecker) conclude(ctx context.Context, check string, found checkResult, peers int) string {
	result := resultIncomplete
	switch {
	case len(found.corrupt) > 0:
		result = resultDisagreed
	case found.compared == peers:
		result = resultAgreed
		c.agreedAt.WithLabelValues(check).SetToCurrentTime()
	}
	c.results.WithLabelValues(check, result).Inc()
	if found.undecided() {
		c.Logger.Error("the members' data differs and no quorum agrees on one version; "+
			"raising the CORRUPT alarm for the whole cluster (member 0)",
			systemd.Message(systemd.MessageDisagree))
	}
	c.raise(ctx, found.corrupt)
	return result
}

// raise raises the CORRUPT alarm for the members that do not have it yet. It skips a member that was
// replaced during the check, because nothing would clear that alarm.
func (c *corruptionChecker) raise(ctx context.Context, ids []member.ID) {
	for _, id := range ids {
		v := c.Member.View()
		if slices.Contains(corruptMembers(v), id) || v.Members.Removed(id) {
			continue
		}
		c.Logger.Error("raising the CORRUPT alarm", "alarmed-member-id", id.String())
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: uint64(id), Alarm: pb.AlarmType_CORRUPT}
		if err := c.propose(ctx, &state.Request{Alarm: alarm}); err != nil && ctx.Err() == nil {
			c.Logger.Error("failed to raise the CORRUPT alarm; the next check will retry", "alarmed-member-id", id.String(), "error", err)
		}
	}
}

// corruptMembers returns the members that have a CORRUPT alarm, in ascending order.
func corruptMembers(v *state.View) (ids []member.ID) {
	for _, a := range v.Alarms {
		if a.Type == pb.AlarmType_CORRUPT {
			ids = append(ids, a.Member)
		}
	}
	return ids
}

// observe reports the view's CORRUPT alarms if they have changed.
func (c *corruptionChecker) observe(v *state.View) {
	if now := corruptMembers(v); !slices.Equal(now, c.alarmed) {
		c.alarmed = now
		c.corrupt.Set(0)
		if concerns(now, c.ID) {
			c.corrupt.Set(1)
		}
		c.Corrupt(now)
	}
}

// concerns reports whether the alarmed IDs include member id, or 0, which stands for the whole
// cluster.
func concerns(alarmed []member.ID, id member.ID) bool {
	return slices.Contains(alarmed, id) || slices.Contains(alarmed, 0)
}
