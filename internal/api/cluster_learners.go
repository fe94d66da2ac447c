package api

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"kvd/internal/state/member"
)

// reportTimeout is how long a member may take to report its learner limit. It leaves time for the
// proposal within etcdctl's 5 s command timeout.
const reportTimeout = 2 * time.Second

// learnerLimit is the number of learners that all members allow.
type learnerLimit struct {
	max    int
	source string // where the limit comes from, for logging
	// legacy means that some member runs etcd, or kvd 1.8 or earlier. Such a member ignores the
	// limit in a Raft log entry and applies its own.
	legacy bool
}

// checkLearner runs before a new learner is proposed. It rejects the learner if the cluster would
// exceed the lowest max-learners of any voter. Otherwise it returns the limit to store in the Raft
// log entry. Concurrent additions can all pass this check, so the stored limit is checked again
// when each entry is applied. Spares raise the limit.
//
// If the cluster has a legacy member, the entry carries no limit. Every member then applies its
// own, and agrees with the legacy member as long as the option has the same value everywhere.
func (cl *cluster) checkLearner(ctx context.Context, c member.Change) (entryLimit int, err error) {
	if err := cl.member.Barrier(ctx); err != nil {
		return 0, err
	}
	all := cl.member.View().Members.Members()
	limit := cl.learnerLimit(ctx, all)
	spares, note := cl.autopilot.Spares(ctx, 0)
	if note != "" {
		limit.source += "; " + note
	}
	members := cl.member.View().Members
	err = members.Validate(c, limit.max+spares)
	if errors.Is(err, member.ErrTooManyLearners) {
		learners := len(members.ConfState().Learners) - spares
		return 0, cl.logRejection(fmt.Errorf("%w: the cluster has %d, and max-learners is %d %s", err, learners, limit.max, limit.source))
	}
	if err != nil || limit.legacy {
		return 0, err
	}
	return limit.max + spares, nil
}

// learnerLimit queries the other members for their limits. A legacy member reports no limit, so it
// is assumed to use the default. Assuming more would be unsafe: if a legacy member rejects a
// learner and that learner then starts, the legacy member exits. The default is also assumed for a
// voter that does not respond, because it may be a legacy member.
func (cl *cluster) learnerLimit(ctx context.Context, members []member.Member) learnerLimit {
	reports := cl.reports(ctx, members)
	limit := learnerLimit{max: max(cl.o.Proposals.MaxLearners, 0), source: "on this member"}
	if v := cl.member.View().Members.ClusterVersion(); v.Held() && v.Minor == 5 && limit.max > member.DefaultMaxLearners {
		limit.max = member.DefaultMaxLearners
		limit.source = "(fixed while the cluster version is 3.5)"
	}
	lower := func(n int, format string, id member.ID) {
		if n < limit.max {
			limit.max = n
			limit.source = fmt.Sprintf(format, id)
		}
	}
	for i, m := range members {
		switch report := reports[i]; {
		case report != nil && report.MaxLearners == nil:
			limit.legacy = true
			lower(member.DefaultMaxLearners, "(assumed, because member %s runs etcd or an older kvd)", m.ID)
		case m.ID == cl.memberID || m.Learner:
		case report == nil:
			lower(member.DefaultMaxLearners, "(assumed, because member %s does not respond)", m.ID)
		default:
			lower(*report.MaxLearners, "on member %s", m.ID)
		}
	}
	return limit
}

// reports returns the report of each member. The entry is nil for this member and for members that
// do not respond in time.
func (cl *cluster) reports(ctx context.Context, members []member.Member) []*member.Report {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	reports := make([]*member.Report, len(members))
	var requests sync.WaitGroup
	for i, m := range members {
		if m.ID == cl.memberID || m.Learner && !m.Started() {
			continue
		}
		requests.Go(func() {
			for _, url := range m.PeerURLs {
				if report, err := cl.peers.Report(ctx, url); err == nil && report.Cluster == cl.clusterID {
					reports[i] = &report
					return
				}
			}
		})
	}
	requests.Wait()
	return reports
}
