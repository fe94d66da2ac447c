package ship

import (
	"sync/atomic"
	"testing"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/testkit/backuptest"
)

// dataDir is a data directory whose member can run a sender of this package.
type dataDir struct{ backuptest.DataDir }

func newDataDir(t testing.TB) *dataDir { return &dataDir{*backuptest.NewDataDir(t)} }

type node struct{ *backuptest.Node }

func (d *dataDir) start(t testing.TB) *node {
	t.Helper()
	return &node{d.Start(t)}
}

// fastOptions returns options with which segments and snapshots are sent frequently.
func fastOptions() Options {
	return Options{
		Interval: 10 * time.Millisecond, TimestampInterval: time.Millisecond, SegmentBytes: 2000, SnapshotBytes: 3000,
		SnapshotRate: 1 << 30, MinLeaseTTL: 1, MergeFrom: 1 << 30,
	}
}

// send starts backing up the member to a directory, waits for the first snapshot, and returns a
// function that stops the sender.
func (n *node) send(dir string, o Options) (stop func()) {
	n.T.Helper()
	w := n.backUp(dir, nil, o)
	backuptest.Eventually(n.T, "there is a snapshot", func() bool { return backuptest.CountSnapshots(dir) > 0 })
	return w.stop
}

// sendRest runs a sender until the backup has all entries.
func (n *node) sendRest(dir string, o Options) {
	n.T.Helper()
	stop := n.send(dir, o)
	n.AwaitSent(dir, o.Keys...)
	stop()
}

// testShipper returns a shipper without a member.
func testShipper(at target.Target, generation string) *shipper {
	s := newShipper(destination{archive: backup.Archive{Target: at, Cluster: backuptest.ClusterID.String(), Keys: nil}, name: "test", metrics: newMetrics(nil, true).of("test")}, new(atomic.Uint64))
	s.generation = generation
	return s
}
