package replace

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/cluster/survey"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
)

// Changer commits entries in a cluster. Each method returns nil only once its entry has had its effect,
// and reports a missing member or lease with the errors of the packages member and lease.
type Changer interface {
	// Change changes the membership. It chooses an ID for a new member that has none.
	Change(ctx context.Context, c member.Change) error
	// Propose grants or revokes a lease, or clears an alarm.
	Propose(ctx context.Context, r *state.Request) error
}

// Execute performs the steps in order, and stops at the first that fails. It calls done, which may be
// nil, after each step.
//
// Execute keeps no state. The cluster's membership, alarms and record show which steps have taken
// effect, so any process can resume a replacement by calling Plan with a new survey.
func Execute(ctx context.Context, changer Changer, steps Steps, done func(Step)) error {
	for _, step := range steps {
		if err := step.perform(ctx, changer); err != nil {
			return fmt.Errorf("%s: %w", step, err)
		}
		if done != nil {
			done(step)
		}
	}
	return nil
}

func (s Step) perform(ctx context.Context, changer Changer) error {
	id := s.Member.ID
	switch s.Kind {
	case Record:
		return changer.Propose(ctx, state.NewGrant(int64(survey.VacancyLease), int64(s.Record)))
	case Clear:
		revoke := &pb.LeaseRevokeRequest{ID: int64(survey.VacancyLease)}
		return unlessDone(changer.Propose(ctx, &state.Request{LeaseRevoke: revoke}))
	case Disarm:
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: uint64(id), Alarm: pb.AlarmType_CORRUPT}
		return changer.Propose(ctx, &state.Request{Alarm: alarm})
	case Remove:
		return unlessDone(changer.Change(ctx, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id}))
	case Promote:
		return changer.Change(ctx, member.Change{ID: id, Promote: true})
	case Add:
	}
	change := member.Change{Type: raftpb.ConfChangeAddNode, ID: id, Member: s.Member}
	if s.Member.Learner {
		change.Type = raftpb.ConfChangeAddLearnerNode
	}
	return changer.Change(ctx, change)
}

// unlessDone returns nil if err means that another process has already deleted the member or lease.
func unlessDone(err error) error {
	if errors.Is(err, member.ErrRemoved) || errors.Is(err, member.ErrNotFound) || errors.Is(err, lease.ErrNotFound) {
		return nil
	}
	return err
}

// String describes the step as an instruction.
func (s Step) String() string {
	switch s.Kind {
	case Record:
		return "record the vacancy"
	case Clear:
		return "delete the record of the vacancy"
	case Disarm:
		return fmt.Sprintf("clear the alarm of the removed member %s", s.Member.ID)
	case Remove:
		return fmt.Sprintf("remove member %s", s.Member.ID)
	case Promote:
		return fmt.Sprintf("promote member %s", s.Member.ID)
	case Add:
	}
	return "add the new member"
}

// errNoEffect means that an entry was applied, but has changed nothing.
var errNoEffect = errors.New("the cluster rejected the request, possibly because of a concurrent change")

// fenced is the Changer that Fenced returns.
type fenced struct {
	replica *replica.Replica
	fence   replica.Fence
}

// Fenced returns a Changer for the leader that has taken the given survey. Its entries take effect only
// in the surveyed term, and only while no other process has changed the voters.
func Fenced(r *replica.Replica, c survey.Cluster) Changer {
	return &fenced{r, replica.Fence{Term: c.Term, Voters: c.Members.Voters().IDs()}}
}

// Change implements Changer for a removal and a promotion.
func (f *fenced) Change(ctx context.Context, c member.Change) error {
	if err := f.fence.Change(ctx, f.replica, c); err != nil {
		return err
	}
	m, isListed := f.replica.View().Members.Member(c.ID)
	switch {
	case c.Promote && isListed && !m.Learner:
		f.fence.Voters = append(f.fence.Voters, c.ID)
	case !c.Promote && !isListed:
		f.fence.Voters = slices.DeleteFunc(f.fence.Voters, func(id member.ID) bool { return id == c.ID })
	default:
		return errNoEffect
	}
	return nil
}

// Propose implements Changer.
func (f *fenced) Propose(ctx context.Context, r *state.Request) error {
	if err := f.fence.Propose(ctx, f.replica, r); err != nil {
		return err
	}
	stored, _ := f.replica.View().Leases.Lease(survey.VacancyLease)
	if grant := r.GetLeaseGrant(); grant != nil && grant.GetTTL() != stored.TTL {
		return errNoEffect
	}
	return nil
}

// IsObsolete reports whether the record in a survey should be deleted. The process that made it may have
// died, and the leader may run a server that does not know it. The leader deletes a closed record sooner,
// but not at once, because the record of a member that runs until its removal looks closed for an instant.
func IsObsolete(c survey.Cluster) bool {
	phase := c.Vacancy().Phase
	limit := Turn
	if phase == survey.Closed && c.Leader == c.Self {
		limit = time.Second
	}
	return c.Record != 0 && phase != survey.Open && c.RecordAge >= limit
}
