package external

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/backup/restore"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// watchedCluster is a fake cluster that receives no writes, but whose users have changed after
// every snapshot.
type watchedCluster struct {
	clientv3.Maintenance
	clientv3.Watcher
	clientv3.Auth
	clientv3.KV
	database  []byte
	snapshots atomic.Int64 // number of snapshot requests
	watches   atomic.Int64
	fails     int64             // number of the snapshot that fails, starting at 1
	away      atomic.Bool       // The cluster does not respond.
	id        atomic.Uint64     // the cluster ID: 1, unless a test replaces the cluster
	events    []*clientv3.Event // what the first watch delivers
	dir       string            // the target
	lasts     time.Duration     // duration of the first watch
}

func (c *watchedCluster) Snapshot(context.Context) (io.ReadCloser, error) {
	if c.snapshots.Add(1) == c.fails || c.away.Load() {
		return nil, errors.New("no snapshot now")
	}
	sum := sha256.Sum256(c.database)
	return io.NopCloser(io.MultiReader(bytes.NewReader(c.database), bytes.NewReader(sum[:]))), nil
}

func (c *watchedCluster) Watch(ctx context.Context, _ string, _ ...clientv3.OpOption) clientv3.WatchChan {
	events := make(chan clientv3.WatchResponse, 1)
	if c.watches.Add(1) == 1 {
		if c.events != nil {
			events <- clientv3.WatchResponse{Events: c.events}
		}
		time.AfterFunc(c.lasts, func() { close(events) })
	}
	return events
}

func (c *watchedCluster) RequestProgress(context.Context) error { return nil }

func (c *watchedCluster) AuthStatus(context.Context) (*clientv3.AuthStatusResponse, error) {
	return &clientv3.AuthStatusResponse{AuthRevision: 1000}, nil
}

func (c *watchedCluster) Get(context.Context, string, ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return &clientv3.GetResponse{Header: &pb.ResponseHeader{ClusterId: c.id.Load(), Revision: 1}}, nil
}

// backedUp runs test in a synctest bubble while the cluster is being backed up. The channel ended
// receives the backup's result.
func (c *watchedCluster) backedUp(t *testing.T, test func(ended <-chan error)) {
	t.Helper()
	dir := t.TempDir()
	c.dir = dir
	file := testkit.Value(store.Open(filepath.Join(dir, "db"), store.Options{}))(t)
	testkit.Must(t, file.Close())
	c.database = testkit.Value(os.ReadFile(filepath.Join(dir, "db")))(t)
	c.id.Store(1)
	synctest.Test(t, func(t *testing.T) {
		client := clientv3.NewCtxClient(t.Context())
		client.Maintenance, client.Watcher, client.Auth, client.KV = c, c, c, c
		r := &replicator{interval: 5 * time.Second, target: "file://" + dir, log: slog.New(slog.DiscardHandler), client: client, cluster: "1"}
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- r.run(ctx); close(ended) }()
		test(ended)
		stop()
		testkit.Must(t, <-ended)
	})
}

// After 5 minutes the next snapshot is due, and fails. A retry is scheduled for a minute later, but
// the watch closes first. The backup then starts a new generation, which has its own snapshot.
func TestNewGenerationCancelsAPendingSnapshotRetry(t *testing.T) {
	c := &watchedCluster{fails: 2, lasts: 320 * time.Second}
	c.backedUp(t, func(<-chan error) {
		time.Sleep(10 * time.Minute)
		if n := c.snapshots.Load(); n != 3 {
			t.Errorf("%d snapshots were asked for, want 3", n)
		}
	})
}

func TestBackupResumesAfterALongOutage(t *testing.T) {
	c := &watchedCluster{lasts: time.Minute}
	c.backedUp(t, func(ended <-chan error) {
		time.Sleep(30 * time.Second)
		c.away.Store(true)
		time.Sleep(time.Hour)
		c.away.Store(false)
		time.Sleep(2 * time.Minute)
		if n := c.watches.Load(); n != 2 {
			t.Errorf("%d watches, want another one since the cluster is back", n)
		}
		select {
		case err := <-ended:
			t.Errorf("it has ended: %v", err)
		default:
		}
	})
}

// A cluster that was restored at the same endpoints has a different ID, and must not be mistaken
// for the previous cluster.
func TestBackupStopsWhenTheClusterIDChanges(t *testing.T) {
	c := &watchedCluster{lasts: time.Minute}
	c.backedUp(t, func(ended <-chan error) {
		time.Sleep(30 * time.Second)
		c.id.Store(2)
		if err := <-ended; !errors.Is(err, errOtherCluster) {
			t.Errorf("it ends with %v", err)
		}
	})
}

// The cluster is back at revision 1 before the first upload of the events is due.
func TestBackupUploadsTheLastEventsOfAnEmptiedCluster(t *testing.T) {
	c := &watchedCluster{lasts: time.Hour, events: []*clientv3.Event{{Kv: &mvccpb.KeyValue{Key: []byte("last"), ModRevision: 2}}}}
	c.backedUp(t, func(ended <-chan error) {
		if err := <-ended; !errors.Is(err, errRolledBack) {
			t.Errorf("it ends with %v", err)
		}
		if got := restore.LatestRevision(backuptest.History(t, c.dir)); got != 2 {
			t.Errorf("the backup ends at revision %d, want 2", got)
		}
	})
}
