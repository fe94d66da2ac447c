// Package external continuously backs up a cluster from outside, through its client API. It implements
// "kvd backup run", which serves clusters whose members cannot back themselves up, such as etcd clusters.
//
// The package downloads a snapshot, watches all keys from the snapshot's revision on, and passes the
// events to a ship.Recorder, which writes them in the same format as a member's backup.
package external

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/backup"
	"kvd/internal/backup/ship"
	"kvd/internal/base/clock"
	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/state/member"
)

// Options configure Run.
type Options struct {
	Target    string // URL of the backup target
	Keys      backup.Keys
	Retention ship.Retention
	Interval  time.Duration // time between two segments
	Logger    *slog.Logger
}

// Run backs up the cluster that client is connected to, until ctx is canceled. The client must outlive ctx,
// so that Run can process the last events.
func Run(ctx context.Context, client *clientv3.Client, o Options) error {
	id, _, err := memberlist.Fetch(ctx, client)
	if err != nil {
		return fmt.Errorf("get the cluster ID: %w", err)
	}
	r := &replicator{
		interval: o.Interval, target: o.Target, log: o.Logger, client: client, cluster: id.String(),
		options: ship.Options{Keys: o.Keys, Retention: o.Retention, Run: rand.Text(), Repairs: new(ship.RepairLimiter)},
	}
	return r.run(ctx)
}

// replicator holds the settings that all generations of one Run share. It is immutable.
type replicator struct {
	interval time.Duration
	target   string
	log      *slog.Logger
	client   *clientv3.Client
	cluster  string
	options  ship.Options
}

// errOtherCluster indicates that the endpoints now belong to a different cluster.
var errOtherCluster = errors.New("the endpoints now belong to a different cluster; restart this command with a new backup target")

// errRolledBack indicates that the cluster lacks revisions that its backup has.
var errRolledBack = errors.New("the cluster has lost its data or was rolled back, so it must not become the latest backup; " +
	"restore the backup, or restart this command with a new backup target")

// maxBackoff is the longest delay between retries.
const maxBackoff = time.Minute

// sameCluster reports whether a response comes from the cluster that is being backed up. Proxies
// may omit the cluster ID.
func (r *replicator) sameCluster(h *pb.ResponseHeader) bool {
	id := member.ClusterID(h.GetClusterId())
	return id == 0 || id.String() == r.cluster
}

// run backs up the cluster until ctx is canceled. It gives up after a few failures if the backup
// has never worked. After the first success it retries indefinitely, because outages of the cluster
// or the target are usually temporary.
func (r *replicator) run(ctx context.Context) error {
	worked := false
	for failures := 0; ; {
		last := r.runUntilFailure(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if last.isCurrent() {
			failures, worked = 0, true
		}
		failures++
		if errors.Is(last.err, errOtherCluster) || errors.Is(last.err, errRolledBack) || failures > 3 && !worked {
			return last.err
		}
		r.log.Warn("starting a new backup generation with a snapshot", "error", last.err)
		if clock.Sleep(ctx, min(time.Second<<min(failures, 10), maxBackoff)) != nil {
			return nil
		}
	}
}

// runUntilFailure runs a generation and replaces it whenever a new snapshot is due. Each generation
// keeps running until its successor has caught up. When the active generation fails or ctx is
// canceled, runUntilFailure returns that generation.
func (r *replicator) runUntilFailure(ctx context.Context) *generation {
	active := r.startGeneration(ctx)
	var retry <-chan time.Time
	for {
		select {
		case <-active.done:
			return active
		case <-active.due:
		case <-retry:
		}
		next := r.startGeneration(ctx)
		select {
		case <-next.current:
			active.cancel()
			<-active.done
			active, retry = next, nil
		case <-next.done:
			if ctx.Err() == nil {
				r.log.Warn("cannot upload a backup snapshot; retrying", "error", next.err)
			}
			retry = time.After(time.Minute)
		}
	}
}
