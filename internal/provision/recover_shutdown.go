package provision

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
)

// removalTimeout limits the removal of a replaced cluster's members.
const removalTimeout = time.Minute

// removeOthers shuts the old cluster down on the other hosts by removing their members. A removed
// member exits and cannot start again. The members that are down go first, so that the rest keep
// their quorum.
func (r *restoration) removeOthers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, removalTimeout)
	defer cancel()
	current, err := r.runningMembers(ctx) // A host may have joined since the plan was made.
	if err != nil {
		return fmt.Errorf("list the members of the old cluster: %w", err)
	}
	others := survey.MembersOf(current).Without(r.local.id)
	running := r.others.RunningIn(r.local.cluster).IDs()
	down := others.Where(func(m survey.Member) bool { return !slices.Contains(running, m.ID) })
	up := others.Where(func(m survey.Member) bool { return slices.Contains(running, m.ID) })
	for _, m := range slices.Concat(down, up) {
		if err := r.removeFromOldCluster(ctx, m.ID); err != nil {
			return fmt.Errorf("remove member %s (%s) from the old cluster: %w", m.Name, m.ID, err)
		}
		r.Printf("Removed member %s from the old cluster.", m.Label())
	}
	return nil
}

// removeFromOldCluster removes a member. It retries until ctx is done, because the removal of a leader
// causes an election, during which the next removal fails.
func (r *restoration) removeFromOldCluster(ctx context.Context, id member.ID) (err error) {
	// Once ctx is done, the result is the error of the last attempt.
	_ = clock.Backoff{Delay: time.Second}.Retry(ctx, func(time.Duration) (bool, error) {
		err = r.member.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.MemberRemove(ctx, uint64(id))
			return err
		})
		if errors.Is(err, rpctypes.ErrMemberNotFound) {
			err = nil
		}
		return err != nil && !errors.Is(err, rpctypes.ErrPermissionDenied), nil
	})
	return err
}
