package external

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/client/apiclient"
)

const (
	// pollEvery is the number of intervals between two polls: one minute by default.
	pollEvery = 12
	// usersEvery is how many intervals old a generation must be before it is replaced because users
	// or roles have changed: 5 minutes by default.
	usersEvery = 60
	// minAgeFactor keeps large snapshots from running back to back. When users or roles have
	// changed, a generation is replaced only once its age exceeds this multiple of the time that
	// its snapshot took.
	minAgeFactor = 5
)

// absentKey is the key for requests that need only a response header or an error. It is not
// expected to exist.
const absentKey = "\x00"

// pollUnwatched checks for compactions and changes of users, which a watch does not report. It does
// nothing until a poll is due.
func (g *generation) pollUnwatched(ctx context.Context) {
	if time.Now().Before(g.nextPoll) {
		return
	}
	g.nextPoll = time.Now().Add(pollEvery * g.interval)
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	if err := errors.Join(g.pollCompaction(ctx), g.pollUsers(ctx)); err != nil && ctx.Err() == nil {
		g.log.Warn("cannot check for compactions and changes of users and roles, so the backup may lack them; retrying", "error", err)
	}
}

// pollUsers requests a new generation if users or roles have changed, because only a snapshot
// contains the password hashes.
func (g *generation) pollUsers(ctx context.Context) error {
	now, err := g.client.AuthStatus(ctx)
	if err != nil {
		return fmt.Errorf("get the authentication status: %w", err)
	}
	if !g.recorder.HasUsers(now.Enabled, now.AuthRevision) && time.Since(g.begun) > max(usersEvery*g.interval, minAgeFactor*g.took) {
		g.requestSuccessor()
	}
	return nil
}

// pollCompaction records the cluster's compacted revision.
func (g *generation) pollCompaction(ctx context.Context) error {
	known := max(g.recorder.Compacted(), 1)
	_, err := g.client.Get(ctx, absentKey, clientv3.WithRev(known), clientv3.WithCountOnly())
	if !errors.Is(err, rpctypes.ErrCompacted) {
		if err != nil {
			err = fmt.Errorf("check for a compaction: %w", err)
		}
		return err
	}
	// The member reports its compacted revision only when it rejects a watch. The Get above has
	// confirmed that it will reject this one. An accepted watch would make the member read its
	// history.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for response := range g.client.Watch(ctx, absentKey, clientv3.WithRev(known)) {
		if response.CompactRevision > 0 {
			return g.recorder.Compact(response.CompactRevision)
		}
	}
	return fmt.Errorf("get the compacted revision: %w", ctx.Err())
}
