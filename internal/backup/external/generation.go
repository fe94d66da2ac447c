package external

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/backup/restore"
	"kvd/internal/backup/ship"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/client/apiclient"
)

// maxBuffered limits the size of the entries that are buffered in memory while the target is
// unreachable.
const maxBuffered = 256 << 20

// generation uploads one snapshot and the watch events that follow it. It runs in its own
// goroutine, and communicates with the replicator through its channels.
type generation struct {
	*replicator
	cancel  context.CancelFunc
	current chan struct{} // closed when the backup has caught up with the cluster
	due     chan struct{} // receives one value when requestSuccessor is first called
	done    chan struct{} // closed when the goroutine has exited
	err     error         // why the goroutine exited; valid once done is closed

	requestSuccessor func()
	recorder         *ship.Recorder
	begun            time.Time
	took             time.Duration // time taken to save and upload the snapshot
	nextPoll         time.Time     // when pollUnwatched is next due
}

func (r *replicator) startGeneration(ctx context.Context) *generation {
	g := &generation{replicator: r, current: make(chan struct{}), due: make(chan struct{}, 1), done: make(chan struct{})}
	g.requestSuccessor = sync.OnceFunc(func() { g.due <- struct{}{} })
	ctx, g.cancel = context.WithCancel(ctx)
	go func() {
		defer close(g.done)
		defer g.cancel()
		g.err = g.replicate(ctx)
	}()
	return g
}

func (g *generation) isCurrent() bool {
	select {
	case <-g.current:
		return true
	default:
		return false
	}
}

func (g *generation) replicate(ctx context.Context) (err error) {
	g.recorder, err = ship.NewRecorder(ctx, g.target, g.cluster, g.options, g.log)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.recorder.Close()) }()
	g.begun = time.Now()
	revision, err := g.sendSnapshot(ctx)
	if err != nil {
		return err
	}
	g.took = time.Since(g.begun)
	watching := clientv3.WithRequireLeader(ctx)
	events := g.client.Watch(watching, "\x00", clientv3.WithFromKey(), clientv3.WithRev(revision+1))
	tick := time.NewTicker(g.interval)
	defer tick.Stop()
	var requested time.Time // when a progress notification was requested; zero if none is outstanding
	lastHeard := time.Now()
	end := func(err error) error { // The buffered events may be the only copy of the cluster's last writes.
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), apiclient.RequestTimeout)
		defer cancel()
		return errors.Join(err, g.recorder.Flush(last, lastHeard))
	}
	for {
		select {
		case <-ctx.Done():
			return end(nil)
		case response, ok := <-events:
			if err := response.Err(); err != nil || !ok {
				return end(fmt.Errorf("watch the cluster: %w", errors.Join(err, ctx.Err())))
			}
			if !g.sameCluster(response.Header) {
				return end(errOtherCluster)
			}
			lastHeard = time.Now()
			if err := g.addEvents(ctx, response.Events); err != nil {
				return err
			}
			if response.IsProgressNotify() && !requested.IsZero() {
				lastHeard = requested
				if err := g.flush(ctx, lastHeard); err != nil {
					return err
				}
				requested = time.Time{}
			}
		case <-tick.C:
			g.pollUnwatched(ctx)
			if !requested.IsZero() { // no progress notification arrived; upload the events received so far
				if err := g.flush(ctx, lastHeard); err != nil {
					return err
				}
			}
			requested = time.Now()
			if err := g.requestProgress(watching); err != nil {
				return end(err)
			}
		}
	}
}

// checkCluster returns an error unless the endpoints belong to the cluster, and it has reached a revision of its backup. A
// cluster that has lost its data and bootstraps again has the same ID.
func (g *generation) checkCluster(ctx context.Context, backedUp int64) error {
	response, err := g.client.Get(ctx, absentKey, clientv3.WithCountOnly())
	switch {
	case err != nil:
		return fmt.Errorf("get the cluster's revision: %w", err)
	case !g.sameCluster(response.Header):
		return errOtherCluster
	case response.Header.GetRevision() < backedUp:
		return fmt.Errorf("the backup has revision %d, but the cluster is at revision %d: %w",
			backedUp, response.Header.GetRevision(), errRolledBack)
	}
	return nil
}

// requestProgress asks the watch for a progress notification. It first checks the cluster, because a watch would silently
// wait for its revision in a cluster that has lost its data.
func (g *generation) requestProgress(watching context.Context) error {
	ctx, cancel := context.WithTimeout(watching, g.interval)
	defer cancel()
	if err := g.checkCluster(ctx, g.recorder.Revision()); errors.Is(err, errRolledBack) {
		return err
	}
	if err := g.client.RequestProgress(watching); err != nil {
		return fmt.Errorf("watch the cluster: %w", err)
	}
	return nil
}

// sendSnapshot downloads a snapshot from a member and uploads it to the target.
func (g *generation) sendSnapshot(ctx context.Context) (revision int64, err error) {
	end, err := g.recorder.BackupEnd(ctx)
	if err != nil {
		return 0, err
	}
	if err := g.checkCluster(ctx, end); err != nil {
		return 0, err
	}
	scratch, err := restore.MakeTempDir("", "kvd-backup-*")
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(scratch)) }()
	path := filepath.Join(scratch, "db")
	if err := g.saveSnapshot(ctx, path); err != nil {
		return 0, fmt.Errorf("save a snapshot: %w", err)
	}
	return g.recorder.Begin(ctx, path)
}

// saveSnapshot downloads a snapshot to path, verifies its trailing digest, and then truncates the
// digest.
func (g *generation) saveSnapshot(ctx context.Context, path string) (err error) {
	from, err := g.client.Snapshot(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, from.Close()) }()
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	size, err := io.Copy(file, from)
	if err != nil {
		return err
	}
	if err := offline.VerifyDigest(path, &offline.Options{}); err != nil {
		return err
	}
	return file.Truncate(size - sha256.Size)
}

// addEvents passes events to the recorder, one revision at a time. A watch response never splits a
// revision.
func (g *generation) addEvents(ctx context.Context, events []*clientv3.Event) error {
	ttl := func(lease int64) int64 {
		ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
		defer cancel()
		if l, err := g.client.TimeToLive(ctx, clientv3.LeaseID(lease)); err == nil && l.GrantedTTL > 0 {
			return l.GrantedTTL
		}
		return 60 // the lease has presumably expired, and later events delete its keys
	}
	for len(events) > 0 {
		revision := events[0].GetKv().GetModRevision()
		var group []*mvccpb.Event
		for len(events) > 0 && events[0].GetKv().GetModRevision() == revision {
			group = append(group, events[0])
			events = events[1:]
		}
		if err := g.recorder.Add(revision, group, ttl); err != nil {
			return err
		}
	}
	return nil
}

// flush uploads the pending entries. After a failure the next call retries, unless more than
// maxBuffered bytes are pending.
func (g *generation) flush(ctx context.Context, at time.Time) error {
	err := g.recorder.Flush(ctx, at)
	switch {
	case err == nil:
		if !g.isCurrent() {
			close(g.current)
		}
		if g.recorder.Maintain(ctx) {
			g.requestSuccessor()
		}
	case ctx.Err() != nil:
	case g.recorder.PendingBytes() > maxBuffered:
		return fmt.Errorf("the target was unavailable for too long: %w", err)
	default:
		g.log.Warn("the backup is stalled; the missing entries will be uploaded when the target accepts them again", "error", err)
	}
	return nil
}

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
