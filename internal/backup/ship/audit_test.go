package ship

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// losses lists ways in which a backup can lose objects.
var losses = []struct {
	name string
	kind faultKind
	do   func(t *testing.T, dir string, g backup.Generation)
}{
	{"all is removed", wiped, func(t *testing.T, dir string, _ backup.Generation) { removeAll(t, dir, "*") }},
	{"the snapshot is removed", snapshotMissing, func(t *testing.T, dir string, _ backup.Generation) { removeAll(t, dir, "*/snapshot-*") }},
	{"the snapshot is truncated", snapshotMissing, func(t *testing.T, dir string, g backup.Generation) {
		testkit.Must(t, os.Truncate(backuptest.ObjectPath(dir, g.Snapshots[0]), g.Snapshots[0].Size-1))
	}},
	{"a segment is removed", logGap, func(t *testing.T, dir string, g backup.Generation) {
		testkit.Must(t, os.Remove(backuptest.ObjectPath(dir, g.Segments[3])))
	}},
	{"a segment is emptied", logGap, func(t *testing.T, dir string, g backup.Generation) {
		testkit.Must(t, os.Truncate(backuptest.ObjectPath(dir, g.Segments[3]), 0))
	}},
	{"a file takes the place of an object", logGap, func(t *testing.T, dir string, g backup.Generation) {
		other := g.Segments[3]
		other.Time = other.Time.Add(time.Millisecond)
		testkit.Must(t, os.Rename(backuptest.ObjectPath(dir, g.Segments[3]), backuptest.ObjectPath(dir, other)))
	}},
}

// snapshotGate is a target that rejects snapshots while shut is true.
type snapshotGate struct {
	target.Target
	shut atomic.Bool
}

func (g *snapshotGate) before(at target.Target) target.Target { g.Target = at; return g }

func (g *snapshotGate) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	for g.shut.Load() && strings.Contains(name, string(backup.KindSnapshot)) && ctx.Err() == nil {
		time.Sleep(time.Second)
	}
	return g.Target.Create(ctx, name, content, size)
}

func TestLostObjectsAreReportedAndRepaired(t *testing.T) {
	t.Parallel()
	for _, loss := range losses {
		t.Run(loss.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir, g := t.TempDir(), &snapshotGate{}
				w := newRealisticDataDir(t).start(t).backUp(dir, g.before, Options{Verify: backuptest.VerifyInProcess(t)})
				w.write("before", 70*time.Second)
				if w.activeFaults() != "" || gaugeOf(t, w.metrics.verified) == 0 {
					t.Fatalf("before the loss: fault %q, verified at %f", w.activeFaults(), gaugeOf(t, w.metrics.verified))
				}
				g.shut.Store(true)
				lost := unixSeconds(time.Now())
				loss.do(t, dir, backuptest.History(t, dir).Generations[0])
				w.write("after", 62*time.Second)
				if w.activeFaults() != string(loss.kind) || gaugeOf(t, w.metrics.last) > lost || gaugeOf(t, w.metrics.verified) != 0 {
					t.Errorf("a minute after the loss at %f: fault %q, current until %f, verified at %f", lost, w.activeFaults(), gaugeOf(t, w.metrics.last), gaugeOf(t, w.metrics.verified))
				}
				g.shut.Store(false)
				w.write("mended", 15*time.Second)
				if w.activeFaults() != "" || gaugeOf(t, w.metrics.last) < lost || gaugeOf(t, w.metrics.verified) < lost || gaugeOf(t, w.metrics.lastFault[loss.kind]) < lost {
					t.Errorf("after the snapshot: fault %q, current until %f, verified at %f", w.activeFaults(), gaugeOf(t, w.metrics.last), gaugeOf(t, w.metrics.verified))
				}
				advance(3 * time.Minute)
				w.checkCurrent(t)
				if errs, sent := w.logs.Count("level=ERROR"), w.logs.Count("uploaded a backup snapshot"); errs != 1 || sent != 2 {
					t.Errorf("%d errors and %d snapshots, want 1 and 2", errs, sent)
				}
			})
		})
	}
}

func TestLossOfTheLastSegmentIsRepaired(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := newRealisticDataDir(t).start(t).backUp(dir, nil, Options{HeartbeatInterval: time.Hour})
		w.write("before", 20*time.Second)
		advance(10 * time.Second)
		end, _ := backuptest.History(t, dir).Generations[0].Newest()
		testkit.Must(t, os.Remove(backuptest.ObjectPath(dir, end)))
		advance(time.Minute)
		w.checkCurrent(t)
	})
}

func TestNextLeaderDetectsLostObjects(t *testing.T) {
	for _, loss := range []int{1, 3, 4} {
		t.Run(losses[loss].name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir, n, g := t.TempDir(), newRealisticDataDir(t).start(t), &snapshotGate{}
				w := n.backUp(dir, nil, Options{Verify: backuptest.VerifyInProcess(t)})
				w.write("before", 40*time.Second)
				w.stop()
				losses[loss].do(t, dir, backuptest.History(t, dir).Generations[0])
				g.shut.Store(true)
				lost := unixSeconds(time.Now().Add(-10 * time.Second))
				w = n.backUp(dir, g.before, Options{Verify: backuptest.VerifyInProcess(t)})
				w.write("after", 10*time.Second)
				if w.activeFaults() != string(losses[loss].kind) || gaugeOf(t, w.metrics.last) > lost || gaugeOf(t, w.metrics.verified) != 0 {
					t.Errorf("fault %q, current until %f, verified at %f", w.activeFaults(), gaugeOf(t, w.metrics.last), gaugeOf(t, w.metrics.verified))
				}
				g.shut.Store(false)
				advance(10 * time.Second)
				w.checkCurrent(t)
			})
		})
	}
}

func TestNextLeaderDetectsLostGenerations(t *testing.T) {
	for name, test := range map[string]struct {
		goesOn time.Duration // how long the previous leader keeps sending after the loss
		kind   faultKind
	}{"none is left": {0, wiped}, "the log has begun again": {8 * time.Second, snapshotMissing}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir, n := t.TempDir(), newRealisticDataDir(t).start(t)
				w := n.backUp(dir, nil, Options{})
				w.write("before", 10*time.Second)
				advance(10 * time.Second)
				removeAll(t, dir, "0*")
				w.write("after", test.goesOn)
				w.stop()
				w = n.backUp(dir, nil, Options{})
				advance(10 * time.Second)
				w.checkCurrent(t)
				if w.activeFaults() != "" || gaugeOf(t, w.metrics.lastFault[test.kind]) == 0 || w.logs.Count("level=ERROR") != 1 {
					t.Errorf("want one error, and a fault %s that was mended; holds: %q", test.kind, w.activeFaults())
				}
			})
		})
	}
}

func TestUnfinishedFirstSnapshotIsNotALoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n, g := t.TempDir(), newRealisticDataDir(t).start(t), &snapshotGate{}
		g.shut.Store(true)
		w := n.backUp(dir, g.before, Options{})
		w.write("value", 30*time.Second)
		w.stop()
		w = n.backUp(dir, nil, Options{})
		advance(10 * time.Second)
		if w.checkCurrent(t); w.logs.Count("level=ERROR") != 0 {
			t.Error("want no error")
		}
	})
}

// countingTarget is a target that counts the requests that audits make.
type countingTarget struct {
	target.Target
	listings, names, reads atomic.Int64
}

func (c *countingTarget) before(at target.Target) target.Target { c.Target = at; return c }

func (c *countingTarget) count(all []target.Object, err error) ([]target.Object, error) {
	c.listings.Add(1)
	c.names.Add(int64(len(all)))
	return all, err
}

func (c *countingTarget) List(ctx context.Context, folder string) ([]target.Object, error) {
	return c.count(c.Target.List(ctx, folder))
}

func (c *countingTarget) Walk(ctx context.Context, folder, after string, visit func(target.Object) error) error {
	c.listings.Add(1)
	return c.Target.Walk(ctx, folder, after, func(o target.Object) error {
		c.names.Add(1)
		return visit(o)
	})
}

func (c *countingTarget) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	c.reads.Add(1)
	return c.Target.Open(ctx, name)
}

func TestAuditListsOnlyObjectsAfterTheSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, m := t.TempDir(), &countingTarget{}
		w := newRealisticDataDir(t).start(t).backUp(dir, m.before, Options{SnapshotInterval: 10 * time.Minute})
		w.write("value", 12*time.Minute)
		listings, names, reads := m.listings.Load(), m.names.Load(), m.reads.Load()
		w.write("value", time.Minute)
		listings, names, reads = m.listings.Load()-listings, m.names.Load()-names, m.reads.Load()-reads
		if all := int64(len(backuptest.History(t, dir).Generations[0].Segments)); listings != 2 || names > all/3 || reads != 0 {
			t.Errorf("a minute took %d listings with %d names of %d, and %d reads", listings, names, all, reads)
		}
	})
}

// Snapshots, merges and pruning constantly change the objects at the target.
func TestSnapshotsMergesAndPruningRaiseNoFault(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), nil, Options{
			SnapshotInterval: 170 * time.Second, MergeInterval: 130 * time.Second, RemovalInterval: 20 * time.Second, Retention: Retention{All: 1},
		})
		w.write("value", 10*time.Minute)
		if w.logs.Count("removed expired backup objects") < 3 || w.logs.Count("level=INFO") != w.logs.Count("level=") {
			t.Error("want removals, and nothing to worry about")
		}
	})
}

func TestIdleClusterUploadsADailySnapshot(t *testing.T) {
	s := newSession(testShipper(nil, "").destination, 1, nil, nil)
	s.options.complete()
	s.shipper.snapshot = backup.Object{Last: 7, Size: 1000, Time: hour(0)}
	if s.snapshotDue(hour(22)) || !s.snapshotDue(hour(23)) {
		t.Error("want another after 23 hours, before a rule of the bucket removes the only one")
	}
}

func TestSenderStopsWhenAnotherClusterClaimsTheTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := newRealisticDataDir(t).start(t).backUp(dir, nil, Options{})
		w.write("before", 20*time.Second)
		removeAll(t, dir, "*")
		testkit.Must(t, os.WriteFile(filepath.Join(dir, backup.IdentityName), []byte(`{"format":1,"cluster":"another"}`), 0o600))
		w.write("after", time.Minute)
		removeAll(t, dir, "0*")
		w.write("after", 2*time.Minute)
		if left, _ := os.ReadDir(dir); len(left) != 1 || w.activeFaults() == "" || w.logs.Count("needs its own prefix") == 0 {
			t.Errorf("fault %q, and at the target: %v", w.activeFaults(), left)
		}
	})
}

// newTestRecorder returns a recorder that has sent the snapshot of an empty database.
func newTestRecorder(t *testing.T, dir, run string, log *testkit.Log) *Recorder {
	database := filepath.Join(t.TempDir(), "db")
	file := testkit.Value(store.Open(database, store.Options{NoSync: true}))(t)
	testkit.Must(t, file.Close())
	r, err := NewRecorder(t.Context(), "file://"+dir, backuptest.ClusterID.String(), Options{Run: run}, slog.New(slog.NewTextHandler(log, nil)))
	testkit.Must(t, err)
	t.Cleanup(func() { testkit.Must(t, r.Close()) })
	testkit.Value(r.Begin(t.Context(), database))(t)
	return r
}

// record makes each recorder send a change every five seconds during d, and reports whether any of
// them requested a new generation.
func record(t *testing.T, d time.Duration, all ...*Recorder) (anew bool) {
	for end := time.Now().Add(d); time.Now().Before(end); advance(5 * time.Second) {
		for _, r := range all {
			put := []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte("key"), Value: []byte("value")}}}
			testkit.Must(t, errors.Join(r.Add(r.lastRevision+1, put, nil), r.Flush(t.Context(), time.Now())))
			anew = r.Maintain(t.Context()) || anew
		}
	}
	return anew
}

func TestRecorderRequestsANewGenerationAfterALoss(t *testing.T) {
	for _, loss := range losses {
		t.Run(loss.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir, log := t.TempDir(), &testkit.Log{}
				r := newTestRecorder(t, dir, "run", log)
				if record(t, 70*time.Second, r) {
					t.Fatalf("it begins anew without a loss:\n%s", log)
				}
				loss.do(t, dir, backuptest.History(t, dir).Generations[0])
				if !record(t, 65*time.Second, r) || log.Count("kind="+string(loss.kind)) != 1 {
					t.Errorf("it goes on:\n%s", log)
				}
			})
		})
	}
}

// inexactListing is a target that lists objects late, or with another size.
type inexactListing struct {
	target.Target
	lag   time.Duration
	extra int64
}

func (l *inexactListing) before(at target.Target) target.Target { l.Target = at; return l }

func (l *inexactListing) Walk(ctx context.Context, folder, after string, visit func(target.Object) error) error {
	return l.Target.Walk(ctx, folder, after, func(o target.Object) error {
		if obj, _ := backup.ParseName(folder + "/" + o.Name); time.Since(obj.Time) < l.lag {
			return nil
		}
		o.Size += l.extra
		return visit(o)
	})
}

func TestInexactListingIsNotALoss(t *testing.T) {
	for name, l := range map[string]*inexactListing{"late": {lag: 8 * time.Second}, "very late": {lag: 200 * time.Second}, "larger": {extra: 32}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), l.before, Options{})
				w.write("value", 5*time.Minute)
				if sent := backuptest.CountSnapshots(w.dir); sent != 1 || w.logs.Count("level=INFO") != w.logs.Count("level=") {
					t.Errorf("%d snapshots, want 1 and no warning", sent)
				}
			})
		})
	}
}

// faultyIndex is a target that has objects that it does not list.
type faultyIndex struct {
	target.Target
	hidden atomic.Value // the name of such an object
	denies bool         // reading it is denied
}

func (f *faultyIndex) before(at target.Target) target.Target { f.Target = at; return f }

func (f *faultyIndex) Walk(ctx context.Context, folder, after string, visit func(target.Object) error) error {
	return f.Target.Walk(ctx, folder, after, func(o target.Object) error {
		if f.hidden.Load() == folder+"/"+o.Name {
			return nil
		}
		return visit(o)
	})
}

func (f *faultyIndex) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	if f.denies && f.hidden.Load() == name {
		return nil, target.ErrDenied
	}
	return f.Target.Open(ctx, name)
}

func TestObjectThatStaysUnlistedIsLost(t *testing.T) {
	const beforeAudit, afterAudit = 30 * time.Second, 70 * time.Second
	for name, c := range map[string]struct {
		hiddenAt, repairedWithin time.Duration
		isSnapshot, denies       bool
	}{
		"a segment that was listed":  {afterAudit, time.Minute, false, false},
		"a snapshot that was listed": {afterAudit, time.Minute, true, false},
		"a new segment":              {beforeAudit, 12 * time.Minute, false, false},
		"a new snapshot":             {beforeAudit, 12 * time.Minute, true, false},
		"a denied read":              {beforeAudit, time.Minute, false, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				index := &faultyIndex{denies: c.denies}
				w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), index.before, Options{})
				w.write("value", c.hiddenAt)
				g := backuptest.History(t, w.dir).Generations[0]
				index.hidden.Store(g.Segments[3].Name())
				if c.isSnapshot {
					index.hidden.Store(g.Snapshots[0].Name())
				}
				advance(c.repairedWithin)
				if losses, sent := w.logs.Count("LOST OBJECTS"), backuptest.CountSnapshots(w.dir); losses != 1 || sent != 2 {
					t.Errorf("%d losses and %d snapshots, want 1 and 2", losses, sent)
				}
			})
		})
	}
}

// snapshotHook is a target that passes snapshots to a function instead of storing them.
type snapshotHook struct {
	target.Target
	create func(content io.Reader) error
}

func (h *snapshotHook) before(at target.Target) target.Target { h.Target = at; return h }

func (h *snapshotHook) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	if strings.Contains(name, string(backup.KindSnapshot)) {
		return h.create(content)
	}
	return h.Target.Create(ctx, name, content, size)
}

func TestRepairsBackOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		losing := &snapshotHook{create: func(content io.Reader) error { _, err := io.Copy(io.Discard, content); return err }}
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), losing.before, Options{})
		advance(25 * time.Minute)
		if sent := w.logs.Count("uploaded a backup snapshot"); sent != 4 || w.activeFaults() == "" {
			t.Errorf("fault %q and %d snapshots, want the first, a repair, and two more after 5 and 10 minutes", w.activeFaults(), sent)
		}
	})
}

func TestRepeatedLossesDelayARepairByMinutes(t *testing.T) {
	for interval, want := range map[time.Duration]time.Duration{time.Minute: 15 * time.Minute, time.Hour: 0} {
		synctest.Test(t, func(t *testing.T) {
			var repairs RepairLimiter
			var longest time.Duration
			for range 10 {
				time.Sleep(interval)
				lost := time.Now()
				for !repairs.allow() {
					time.Sleep(time.Minute)
				}
				longest = max(longest, time.Since(lost))
			}
			if longest > want {
				t.Errorf("a loss %v after each repair waits for %v, want at most %v", interval, longest, want)
			}
		})
	}
}

func TestFailingSnapshotsAreCountedAndBackOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		failing := &snapshotHook{create: func(io.Reader) error { return errInjected }}
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), failing.before, Options{})
		advance(10 * time.Minute)
		if failures := gaugeOf(t, w.metrics.snapshotFailures); failures != 4 {
			t.Errorf("%v failures, want those after 0, 1, 3 and 7 minutes", failures)
		}
	})
}

func TestHungSnapshotEndsAtItsTimeLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		thawed := make(chan struct{})
		defer close(thawed)
		frozen := &snapshotHook{create: func(io.Reader) error { <-thawed; return errInjected }}
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), frozen.before, Options{})
		advance(13 * time.Minute)
		if w.logs.Count("cannot upload a backup snapshot", "does not respond") != 1 {
			t.Error("the upload still holds the database")
		}
	})
}

func TestHungTargetIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		thawed := make(chan struct{})
		defer close(thawed)
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), func(at target.Target) target.Target {
			return backuptest.OpenHook{Target: at, OnOpen: func(string) (io.ReadCloser, error) { <-thawed; return nil, errInjected }}
		}, Options{})
		advance(2 * time.Minute)
		if w.logs.Count("level=WARN", "target hangs") != 1 {
			t.Error("want one warning")
		}
	})
}
