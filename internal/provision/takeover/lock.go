package takeover

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/restart"
	"kvd/internal/cluster/survey"
	"kvd/internal/state/member"
)

const (
	// lockTimeout is longer than the TTL of a lock whose holder has died.
	lockTimeout  = 15 * time.Minute
	lockInterval = 500 * time.Millisecond
)

// lockState returns whether the restart lock is held, and whether a takeover of this member holds it.
func (cc *clusterClient) lockState(ctx context.Context) (held, own bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	lock, err := cc.client.TimeToLive(ctx, clientv3.LeaseID(survey.RestartLockLease))
	if err != nil || lock.GrantedTTL == 0 {
		return false, false, err
	}
	return true, lock.GrantedTTL == restart.ExternalLockTTL(cc.position()), nil
}

// whenUnlocked runs the callback as soon as no other member holds the restart lock. If the callback
// fails and another member has taken the lock meanwhile, whenUnlocked waits and runs it again.
func (cc *clusterClient) whenUnlocked(ctx context.Context, c Console, try func() error) error {
	heldByOther := func() bool {
		held, own, _ := cc.lockState(ctx) // If the cluster does not respond, the try callback reports that.
		return held && !own
	}
	announced := false
	for deadline := time.Now().Add(lockTimeout); time.Now().Before(deadline); {
		if !heldByOther() {
			err := try()
			if err == nil || !errors.Is(err, rpctypes.ErrLeaseExist) && !heldByOther() {
				return err
			}
		}
		if !announced {
			announced = true
			c.Printf("Waiting for the restart lock, which another member holds.")
		}
		if err := clock.Sleep(ctx, lockInterval); err != nil {
			return err
		}
	}
	return fmt.Errorf("another member has held the restart lock for %s; try again when it has restarted", lockTimeout)
}

// checkHealthBetweenRestarts checks the health and the data of all members. If another member holds
// the restart lock, it waits instead of reporting that member as down. All hosts can therefore run
// the command at once.
func (cc *clusterClient) checkHealthBetweenRestarts(ctx context.Context, c Console) error {
	return cc.whenUnlocked(ctx, c, func() error {
		// A member that has just been switched needs a moment to connect to the others.
		if err := retryFor(ctx, requestTimeout, func() error { return cc.checkHealth(ctx) }); err != nil {
			return err
		}
		return cc.compareData(ctx)
	})
}

// prepareStop takes the restart lock, checks the cluster again, and moves leadership away. For a
// cluster of one member, it returns the hash that the new server's data must have.
func (cc *clusterClient) prepareStop(ctx context.Context, c Console) (*member.Hash, error) {
	if err := cc.whenUnlocked(ctx, c, func() error { return cc.takeLock(ctx) }); err != nil {
		return nil, fmt.Errorf("take the restart lock: %w", err)
	}
	if err := retryFor(ctx, requestTimeout, func() error { return cc.checkHealth(ctx) }); err != nil {
		return nil, err
	}
	if len(cc.members) == 1 {
		hash, err := cc.ownHash(ctx)
		return &hash, err
	}
	return nil, retryFor(ctx, requestTimeout, func() error { return cc.moveLeadership(ctx, c) })
}

// takeLock takes the restart lock, or renews it if an interrupted command has left it behind.
func (cc *clusterClient) takeLock(ctx context.Context) error {
	_, own, err := cc.lockState(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if own {
		_, err = cc.client.KeepAliveOnce(ctx, clientv3.LeaseID(survey.RestartLockLease))
		return err
	}
	grant := &pb.LeaseGrantRequest{ID: int64(survey.RestartLockLease), TTL: restart.ExternalLockTTL(cc.position())}
	_, err = clientv3.RetryLeaseClient(cc.client).LeaseGrant(ctx, grant)
	return rpctypes.Error(err)
}

// releaseLock releases the restart lock if this member holds it, through whichever server now runs.
func (c command) releaseLock(ctx context.Context, r *record) {
	ctx = context.WithoutCancel(ctx)
	err := c.withCluster(ctx, r, func(cc *clusterClient) error {
		if err := cc.connect(ctx); err != nil {
			return err
		}
		return retryFor(ctx, requestTimeout, func() error {
			_, own, err := cc.lockState(ctx)
			if !own {
				return err
			}
			request, cancel := context.WithTimeout(ctx, requestTimeout)
			defer cancel()
			_, err = cc.client.Revoke(request, clientv3.LeaseID(survey.RestartLockLease))
			return err
		})
	})
	if err != nil {
		c.Printf("The restart lock was not released, so the next host may wait about six minutes for it to expire: %v", err)
	}
}

// moveLeadership makes another voter the leader if the local member leads.
func (cc *clusterClient) moveLeadership(ctx context.Context, c Console) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	status, err := cc.client.Status(ctx, cc.client.Endpoints()[0])
	if err != nil || status.Leader != uint64(cc.self) {
		return err
	}
	others := cc.states.Without(cc.self)
	to := others.Successor(others.Voters())
	if to.ID == 0 {
		return nil
	}
	c.Printf("Moving leadership to member %s.", to.Label())
	if _, err := cc.client.MoveLeader(ctx, uint64(to.ID)); err != nil {
		return fmt.Errorf("move leadership to member %s: %w", to.Label(), err)
	}
	return nil
}

// retryFor runs the callback until it succeeds or the time limit has passed. It makes at least two
// attempts before it gives up.
func retryFor(ctx context.Context, limit time.Duration, try func() error) error {
	var deadline time.Time // starts after the first attempt
	return clock.Backoff{Delay: lockInterval}.Retry(ctx, func(time.Duration) (bool, error) {
		err := try()
		if deadline.IsZero() {
			deadline = time.Now().Add(limit)
			return err != nil, err
		}
		return err != nil && !time.Now().After(deadline), err
	})
}
