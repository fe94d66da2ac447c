package restart

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/cluster/survey"
	"kvd/internal/replica/rolling"
	"kvd/internal/state"
	"kvd/internal/state/lease"
)

// lockTTL is how long the lock survives if its holder does not come back. A lease has no owner, so
// the holder identifies itself by adding its position in the member list to the TTL, in seconds.
const lockTTL = 5 * time.Minute

// ExternalLockTTL returns the TTL, in seconds, with which a tool takes the lock for the member at a
// position in the member list. This TTL is higher than any that a member uses, so no member
// mistakes the lock for its own and releases it.
func ExternalLockTTL(position int) int64 {
	const beyondMembers = 60
	return int64(lockTTL/time.Second) + beyondMembers + int64(position)
}

// lockHolder returns whether the lock is held, and by which member. The holder's ID is 0 if its
// position is no longer in the member list.
func (c *Coordinator) lockHolder() (holder survey.Member, held bool) {
	v := c.Surveyor.Replica.View()
	l, held := v.Leases.Lease(survey.RestartLockLease)
	members := v.Members.Members()
	if at := l.TTL - int64(lockTTL/time.Second); at >= 0 && at < int64(len(members)) {
		holder.Member = members[at]
	}
	return holder, held
}

func (c *Coordinator) holdsLock() bool {
	holder, _ := c.lockHolder()
	return holder.ID == c.Surveyor.Self
}

// waitForLock returns a non-zero Wait if another member holds the lock.
func (c *Coordinator) waitForLock() rolling.Wait {
	switch holder, held := c.lockHolder(); {
	case !held, holder.ID == c.Surveyor.Self:
		return rolling.Wait{}
	case holder.ID == 0:
		return rolling.Wait{Reason: rolling.ForLock, Detail: "the restart lock"}
	default:
		return rolling.Wait{Reason: rolling.ForLock, Detail: "the restart lock, which " + holder.Label() + " holds"}
	}
}

// takeLock takes the lock, or renews it if this member holds it.
func (c *Coordinator) takeLock(ctx context.Context, s survey.Cluster) rolling.Wait {
	ctx, cancel := context.WithTimeout(ctx, survey.RequestTimeout)
	defer cancel()
	var err error
	if c.holdsLock() {
		err = c.Renew(ctx, survey.RestartLockLease)
	} else {
		at := slices.Index(s.Members.IDs(), s.Self)
		_, err = c.Propose(ctx, state.NewGrant(int64(survey.RestartLockLease), int64(lockTTL/time.Second)+int64(at)), nil)
	}
	if err == nil {
		return rolling.Wait{}
	}
	if wait := c.waitForLock(); wait.Reason != "" { // another member took the lock first
		return wait
	}
	c.Logger.Debug("could not take the restart lock", "error", err)
	return rolling.Wait{Reason: rolling.ForLock, Detail: "the restart lock"}
}

// releaseUnneededLock releases the lock if this member holds it but is not about to stop. That
// happens after a restart, after a failed attempt, after a grant whose response was lost, and when
// a permission to stop has expired. If the release fails, the next poll retries it.
func (c *Coordinator) releaseUnneededLock(ctx context.Context) {
	// Check again after a barrier, because a lagging member may see a lock that was already
	// released.
	if !c.holdsLock() || c.unavailable(ctx) != "" || !c.holdsLock() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, survey.RequestTimeout)
	defer cancel()
	_, err := c.Propose(ctx, &state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: int64(survey.RestartLockLease)}}, nil)
	if err != nil && !errors.Is(err, lease.ErrNotFound) {
		c.Logger.Debug("could not release the restart lock", "error", err)
	}
}
