package api

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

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
