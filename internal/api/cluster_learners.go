package api

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// reportTimeout is how long a member may take to report its learner limit. It leaves time for the
// proposal within etcdctl's 5 s command timeout.
const reportTimeout = 2 * time.Second

// learnerLimit is the number of learners that all members allow.
type learnerLimit struct {
	max    int
	source string // where the limit comes from, for logging
	// legacy means that some member runs etcd. Such a member ignores the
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
			lower(member.DefaultMaxLearners, "(assumed, because member %s runs etcd)", m.ID)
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

// memberPromote forwards a promotion to the leader, because only the leader knows how far the
// learner has caught up.
func (cl *cluster) memberPromote(ctx context.Context, r *pb.MemberPromoteRequest, _ []byte) (any, error) {
	ctx, done := cl.open.Add(ctx, 0)
	defer done()
	id := member.ID(r.ID)
	token, hasToken := tokenOf(ctx)
	members, err := atLeader(ctx, &cl.core,
		func(ctx context.Context) ([]member.Member, error) { return cl.promote(ctx, id) },
		func(ctx context.Context, urls []string) ([]member.Member, error) {
			if !hasToken { // The client was authorized as an administrator by a certificate, which cannot be forwarded.
				var err error
				if token, err = cl.authn.rootToken(ctx); err != nil {
					return nil, err
				}
				hasToken = true
			}
			return cl.peers.Promote(ctx, urls, id, token)
		},
		peer.ErrNotReady, member.ErrNotFound, member.ErrNotLearner, errNoToken)
	if err != nil {
		return nil, err
	}
	return &pb.MemberPromoteResponse{Header: cl.clusterHeader(cl.member.View()), Members: memberMessages(members)}, nil
}

// promote promotes a learner that has caught up. This member must be the leader.
func (cl *cluster) promote(ctx context.Context, id member.ID) ([]member.Member, error) {
	members, err := cl.tryPromote(ctx, id)
	if !errors.Is(err, replica.ErrNotLeader) {
		cl.metrics.countPromotion(err)
	}
	return members, err
}

func (cl *cluster) tryPromote(ctx context.Context, id member.ID) ([]member.Member, error) {
	if err := cl.waitApplied(ctx); err != nil {
		return nil, err
	}
	progress, err := cl.member.Progress(ctx)
	if err != nil {
		return nil, err
	}
	match, known := progress[id]
	switch {
	case !known:
		return nil, member.ErrNotFound
	case !member.Ready(match, progress[cl.memberID]):
		cl.logger.Warn("cannot promote a learner that has not caught up with the leader",
			"member", id.String(), "has", match, "of", progress[cl.memberID])
		return nil, peer.ErrNotReady
	}
	if err := cl.checkPromotion(ctx, id); err != nil {
		return nil, err
	}
	v, err := cl.change(ctx, member.Change{ID: id, Promote: true})
	if err != nil {
		return nil, err
	}
	return v.Members.Members(), nil
}

// checkPromotion rejects a promotion that could lose quorum or stop writes, unless
// strict-reconfig-check is off. A promotion can enlarge the quorum, which is safe only if the new
// voter is running.
func (cl *cluster) checkPromotion(ctx context.Context, id member.ID) error {
	if !cl.o.Strict {
		return nil
	}
	members := cl.member.View().Members
	if err := members.MayPromote(); err != nil {
		return cl.logRejection(err)
	}
	learner, _ := members.Member(id)
	if !learner.Learner { // The change itself fails, with the error that etcd returns.
		return nil
	}
	if err := cl.autopilot.CheckLearner(ctx, id); err != nil {
		cl.logger.Warn("cannot promote a learner that is not ready to vote", "member", id.String(), "reason", err)
		return peer.ErrNotReady // Clients retry this error, and other members can forward it.
	}
	return nil
}
