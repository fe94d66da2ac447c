// Package shiptest writes real backups for the tests of packages backup and restore.
package shiptest

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/ship"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// FastOptions returns options with which segments and snapshots are sent frequently.
func FastOptions() ship.Options {
	return ship.Options{
		Interval: 10 * time.Millisecond, TimestampInterval: time.Millisecond, SegmentBytes: 2000, SnapshotBytes: 3000,
		SnapshotRate: 1 << 30, MinLeaseTTL: 1, MergeFrom: 1 << 30,
	}
}

// Send starts backing up a member to a directory, waits for the first snapshot, and returns a
// function that stops the sender.
func Send(n *backuptest.Node, dir string, o ship.Options) (stop func()) {
	n.T.Helper()
	var logs testkit.Log
	sender := testkit.Value(ship.New([]string{"file://" + dir}, o, ship.Dependencies{
		Replica: n.Replica, Log: n.WAL, Cluster: backuptest.ClusterID, Logger: logs.Logger(),
	}))(n.T)
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- sender.Run(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		testkit.Must(n.T, <-ended)
	})
	n.T.Cleanup(func() {
		stop()
		if n.T.Failed() {
			n.T.Logf("the sender's logs:\n%s", &logs)
		}
	})
	time.Sleep(o.TimestampInterval) // the first tick
	backuptest.Eventually(n.T, "there is a snapshot", func() bool { return backuptest.CountSnapshots(dir) > 0 })
	return stop
}

// Backup returns a directory that holds a backup with one snapshot and at least six segments.
func Backup(t *testing.T, keys ...*backup.Key) string {
	t.Helper()
	data := backuptest.NewDataDir(t)
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		n := data.Start(t)
		o := FastOptions()
		o.Keys = keys
		o.SnapshotBytes = 1 << 30
		stop := Send(n, dir, o)
		for i := range 200 {
			n.Put("key", strings.Repeat("x", i))
		}
		stop()
	})
	if segments := backuptest.History(t, dir, keys...).Generations[0].Segments; len(segments) < 6 {
		t.Fatalf("the backup has only %d segments", len(segments))
	}
	return dir
}
