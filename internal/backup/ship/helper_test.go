package ship

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/replica"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// dataDir is a data directory whose member can run a sender of this package.
type dataDir struct{ backuptest.DataDir }

func newDataDir(t testing.TB) *dataDir { return &dataDir{*backuptest.NewDataDir(t)} }

type node struct {
	*backuptest.Node
	cluster member.ClusterID
}

func (d *dataDir) start(t testing.TB) *node {
	t.Helper()
	return &node{d.Start(t), backuptest.ClusterID}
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
	s := newShipper(destination{cluster: backuptest.ClusterID.String(), archive: backup.Archive{Target: at, Cluster: backuptest.ClusterID.String(), Keys: nil}, name: "test", metrics: newMetrics(nil, true).of("test")}, new(atomic.Uint64))
	s.generation = generation
	return s
}

// newRealisticDataDir returns a data directory whose member uses production timing, for tests that
// run in simulated time.
func newRealisticDataDir(t *testing.T) *dataDir {
	h := newDataDir(t)
	h.SegmentBytes, h.WriteTime = 1<<20, 0
	h.Tune = func(o *replica.Options) {
		o.Heartbeat, o.Election, o.FlushInterval, o.SnapshotCount = time.Second, 10*time.Second, 0, 0
	}
	return h
}

// image returns a copy of a data directory. The member must be stopped.
func (d *dataDir) image(t *testing.T) *dataDir {
	image := *d
	image.Dir = backuptest.CopyDir(t, d.Dir)
	return &image
}

// backedUpNode is a member and its sender.
type backedUpNode struct {
	*node
	logs    testkit.Log
	sender  *Sender
	dir     string
	metrics targetMetrics
	stop    func() // stops the sender
	written int
}

// backUp starts backing up the member to a directory. If by is not nil, it wraps the target.
func (n *node) backUp(dir string, by func(target.Target) target.Target, o Options) *backedUpNode {
	w := &backedUpNode{node: n, dir: dir}
	o.MinLeaseTTL = 1
	s := testkit.Value(New([]string{"file://" + dir}, o, Dependencies{Replica: n.Replica, Log: n.WAL, Cluster: n.cluster, Logger: slog.New(slog.NewTextHandler(&w.logs, nil)), Registry: prometheus.NewRegistry()}))(n.T)
	if w.sender, w.metrics = s, s.streams[0].metrics; by != nil {
		s.streams[0].archive.Target = by(s.streams[0].archive.Target)
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { s.Run(ctx) })
	w.stop = func() { cancel(); running.Wait() }
	n.T.Cleanup(func() {
		if w.stop(); n.T.Failed() {
			n.T.Logf("the log:\n%s", &w.logs)
		}
	})
	advance(o.TimestampInterval) // the first tick, if the options set one
	return w
}

// write puts a key once per second during d.
func (w *backedUpNode) write(value string, d time.Duration) {
	for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
		w.written++
		w.Put("key", fmt.Sprint(value, " ", w.written))
	}
	synctest.Wait()
}

// advance advances simulated time and waits until all goroutines are blocked.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func gaugeOf(t testing.TB, g prometheus.Gauge) float64 {
	t.Helper()
	var m dto.Metric
	testkit.Must(t, g.Write(&m))
	return m.GetGauge().GetValue()
}

// activeFaults returns the faults that the metrics report as unresolved.
func (w *backedUpNode) activeFaults() (kinds string) {
	for kind, g := range w.metrics.fault {
		if gaugeOf(w.T, g) == 1 {
			kinds += string(kind)
		}
	}
	return kinds
}

// restored returns the value of "key" in a restore of the given point in time.
func restored(t *testing.T, h *backup.History, goal backup.PointInTime) string {
	t.Helper()
	_, view := backuptest.Rebuild(t, h, goal)
	return backuptest.ValueOf(t, view, "key")
}

// checkCurrent checks that a restore has the member's current value.
func (w *backedUpNode) checkCurrent(t *testing.T) {
	t.Helper()
	if got, want := restored(t, backuptest.History(t, w.dir), backup.PointInTime{}), backuptest.ValueOf(t, w.View(), "key"); got != want {
		t.Errorf("a restore has %q, the member %q", got, want)
	}
}

// removeAll removes the files in dir that match a pattern.
func removeAll(t *testing.T, dir, pattern string) {
	t.Helper()
	all := testkit.Value(filepath.Glob(filepath.Join(dir, pattern)))(t)
	for _, one := range all {
		testkit.Must(t, os.RemoveAll(one))
	}
}

// anyObject accepts every object as authentic.
func anyObject(backup.Object) bool { return true }
