package ship

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

const (
	successorID    = member.ClusterID(0x5)
	raisedRevision = 3_000_000_000_000
)

// rewrite changes the database of a stopped member without a log entry.
func (d *dataDir) rewrite(t *testing.T, change func(*store.Batch)) {
	file := testkit.Value(store.Open(filepath.Join(d.Dir, "snap", "db"), store.Options{NoSync: true}))(t)
	image := testkit.Value(file.Copy())(t)
	at := image.ConsistentIndex()
	rows := &store.Batch{}
	change(rows)
	testkit.Must(t, errors.Join(image.Close(), file.Commit(at, rows), file.Close()))
}

// startSuccessor starts a cluster that replaces the stopped one. It keeps the log and the revision, so only
// its ID distinguishes it.
func (d *dataDir) startSuccessor(t *testing.T) *node {
	d.rewrite(t, func(rows *store.Batch) { member.WritePredecessors([]member.ClusterID{backuptest.ClusterID}, rows) })
	n := d.start(t)
	n.cluster = successorID
	return n
}

// backUpAndStop backs up a value until the target has all entries, stops the member, and returns a time at which the
// key had the value.
func (n *node) backUpAndStop(dir, value string, keys ...*backup.Key) (*backedUpNode, time.Time) {
	advance(time.Minute)
	w := n.backUp(dir, nil, Options{Keys: keys})
	advance(5 * time.Second)
	n.Put("key", value)
	advance(3 * time.Second)
	at := time.Now()
	advance(70 * time.Second)
	n.Persist()
	w.stop()
	n.Stop()
	return w, at
}

// On another machine's localhost, the result of a restore may be a copy.
func TestSuccessorOnLocalhostContinuesOnlyItsOwnMachinesBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newRealisticDataDir(t)
		d.start(t).backUpAndStop(t.TempDir(), "before")
		w := d.startSuccessor(t).backUp(t.TempDir(), nil, Options{})
		w.stop()
		s, id := w.sender.streams[0], backup.Identity{Cluster: backuptest.ClusterID.String(), HostID: "one"}
		testkit.Must(t, errors.Join(s.checkOwner(id, "one"), s.checkOwner(id, "")))
		if err := s.checkOwner(id, "other"); !errors.Is(err, errForeignTarget) {
			t.Errorf("another machine gets the error %v", err)
		}
	})
}

func TestSuccessorContinuesTheBackupInANewGeneration(t *testing.T) {
	for name, losesIdentity := range map[string]bool{"with the identity": false, "without the identity": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d, dir, key := newRealisticDataDir(t), t.TempDir(), backuptest.NewKey(1)
				_, before := d.start(t).backUpAndStop(dir, "before", key)
				if losesIdentity {
					removeAll(t, dir, backup.IdentityName)
				}
				_, after := d.startSuccessor(t).backUpAndStop(dir, "after", key)

				h := backuptest.History(t, dir, key)
				id := testkit.Value(backup.ReadIdentity(t.Context(), h.Archive))(t)
				if len(h.Generations) != 2 || id.Cluster != backuptest.ClusterID.String() {
					t.Fatalf("%d generations, and the identity %+v", len(h.Generations), id)
				}
				for at, want := range map[time.Time]string{before: "before", after: "after", {}: "after"} {
					if got := restored(t, h, backup.PointInTime{Time: at}); got != want {
						t.Errorf("%s has %q, want %q", at, got, want)
					}
				}
				newest, _ := h.Generations[0].Newest()
				testkit.Must(t, os.Truncate(filepath.Join(dir, newest.Name()), 20))
				if h := backuptest.History(t, dir); h.Cluster != successorID.String() || h.Archive.Cluster != id.Cluster {
					t.Errorf("without the key, the writer is %s and the owner %s", h.Cluster, h.Archive.Cluster)
				}
			})
		})
	}
}

func TestBackupBelongsToEachOfItsWriters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := newRealisticDataDir(t), t.TempDir()
		d.start(t).backUpAndStop(dir, "first")
		d.startSuccessor(t).backUpAndStop(dir, "second")
		n := d.start(t)
		n.cluster = 0x6
		n.backUpAndStop(dir, "third")
		h := backuptest.History(t, dir)
		for id, want := range map[member.ClusterID]bool{backuptest.ClusterID: true, successorID: true, 0x6: true, 0x7: false} {
			if got := testkit.Value(h.BelongsTo(t.Context(), id.String()))(t); got != want {
				t.Errorf("cluster %s: %v", id, got)
			}
		}
	})
}

func TestCopyDoesNotContinueTheBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := newRealisticDataDir(t), t.TempDir()
		d.start(t).backUpAndStop(dir, "original")
		n := d.start(t)
		n.cluster = successorID
		w, _ := n.backUpAndStop(dir, "copy")
		if got := restored(t, backuptest.History(t, dir), backup.PointInTime{}); got != "original" || w.logs.Count("its own prefix") == 0 {
			t.Errorf("the backup has %q:\n%s", got, &w.logs)
		}
	})
}

// The recovered member has the same IDs and the same log, and is not started with Options.Forced.
func TestRaisedRevisionStartsANewGeneration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := newRealisticDataDir(t), t.TempDir()
		_, before := d.start(t).backUpAndStop(dir, "before")
		stale := d.image(t)
		d.rewrite(t, func(rows *store.Batch) { mvcc.RaiseRevision(raisedRevision, rows) })
		d.start(t).backUpAndStop(dir, "recovered")
		d.start(t).backUpAndStop(dir, "restarted")
		h := backuptest.History(t, dir)
		made, _ := backuptest.Rebuild(t, h, backup.PointInTime{})
		if len(h.Generations) != 2 || made.Revision != raisedRevision+2 {
			t.Fatalf("%d generations, which end at revision %d", len(h.Generations), made.Revision)
		}

		_, late := stale.start(t).backUpAndStop(dir, "stale")
		h = backuptest.History(t, dir)
		for _, at := range []time.Time{{}, late} {
			_, err := restore.NewPlan(t.Context(), h, backup.PointInTime{Time: at})
			if e, ok := errors.AsType[*backup.OverlapError](err); !ok || !e.Superseded || len(e.Spans) != 2 {
				t.Errorf("at %s: %v, want a choice of two generations", at, err)
			}
		}
		for goal, want := range map[backup.PointInTime]string{{Time: before}: "before", {Generation: h.Generations[1].Name}: "restarted"} {
			if got := restored(t, h, goal); got != want {
				t.Errorf("%s has %q, want %q", goal, got, want)
			}
		}
	})
}

func TestTheFirstOfTwoCloseSuccessorsIsNotRestoredWithoutAChoice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := newRealisticDataDir(t), t.TempDir()
		d.start(t).backUpAndStop(dir, "before")
		first := d.image(t)
		first.rewrite(t, func(rows *store.Batch) { mvcc.RaiseRevision(raisedRevision, rows) })
		d.rewrite(t, func(rows *store.Batch) { mvcc.RaiseRevision(raisedRevision+6_000_000, rows) }) // a minute later
		d.start(t).backUpAndStop(dir, "second")
		first.start(t).backUpAndStop(dir, "first")
		_, err := restore.NewPlan(t.Context(), backuptest.History(t, dir), backup.PointInTime{})
		if e, ok := errors.AsType[*backup.OverlapError](err); !ok || !e.Superseded {
			t.Errorf("%v, want a choice of generations", err)
		}
	})
}

// startBootstrappedAt starts a cluster that has the given bootstrap time, or none if that is zero.
func (d *dataDir) startBootstrappedAt(t *testing.T, at time.Time) *node {
	d.start(t).Stop()
	d.rewrite(t, func(rows *store.Batch) {
		if at.IsZero() {
			rows.Delete(store.Meta, []byte(store.BootstrapTimeKey))
			return
		}
		rows.Put(store.Meta, []byte(store.BootstrapTimeKey), []byte(at.Format(time.RFC3339)))
	})
	return d.start(t)
}

// withAndWithoutIdentity runs a test twice on a new target. In one run, betweenWriters removes the identity, which is the
// first object that a lifecycle rule removes.
func withAndWithoutIdentity(t *testing.T, name string, test func(t *testing.T, dir string, betweenWriters func())) {
	for variant, losesIdentity := range map[string]bool{"with the identity": false, "without the identity": true} {
		t.Run(name+"/"+variant, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				test(t, dir, func() {
					if losesIdentity {
						removeAll(t, dir, backup.IdentityName)
					}
				})
			})
		})
	}
}

func TestAClusterDoesNotUploadToABackupThatPrecedesItsBootstrap(t *testing.T) {
	for name, c := range map[string]struct {
		hadTime     bool
		clockBehind time.Duration // at the second bootstrap
	}{
		"the predecessor had no bootstrap time": {},
		"the predecessor had one":               {hadTime: true},
		"the clock was behind":                  {hadTime: true, clockBehind: time.Hour},
	} {
		withAndWithoutIdentity(t, name, func(t *testing.T, dir string, betweenWriters func()) {
			var first time.Time
			if c.hadTime {
				first = time.Now()
			}
			newRealisticDataDir(t).startBootstrappedAt(t, first).backUpAndStop(dir, "before")
			betweenWriters()
			advance(time.Minute)
			w, _ := newRealisticDataDir(t).startBootstrappedAt(t, time.Now().Add(-c.clockBehind)).backUpAndStop(dir, "emptied")
			got := restored(t, backuptest.History(t, dir), backup.PointInTime{})
			if got != "before" || w.logs.Count("holds a backup that this cluster has not written") == 0 {
				t.Errorf("the backup has %q, and the log is\n%s", got, &w.logs)
			}
		})
	}
}

// Such a cluster was bootstrapped by etcd or by kvd 1.15.0, so the sender cannot tell it from its predecessor.
func TestAnEmptiedClusterWithoutABootstrapTimeIsNotRestoredWithoutAChoice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		full := newRealisticDataDir(t).startBootstrappedAt(t, time.Time{})
		full.Put("other", "value")
		full.backUpAndStop(dir, "before")
		newRealisticDataDir(t).startBootstrappedAt(t, time.Time{}).backUpAndStop(dir, "emptied")
		h := backuptest.History(t, dir)
		_, err := restore.NewPlan(t.Context(), h, backup.PointInTime{})
		if e, ok := errors.AsType[*backup.OverlapError](err); !ok || !e.Superseded || len(e.Spans) != 2 {
			t.Fatalf("%v, want a choice of two generations", err)
		}
		for i, want := range []string{"emptied", "before"} {
			if got := restored(t, h, backup.PointInTime{Generation: h.Generations[i].Name}); got != want {
				t.Errorf("generation %s has %q, want %q", h.Generations[i].Name, got, want)
			}
		}
	})
}

// A member lacks the bootstrap time if etcd, or a kvd that did not record it, has applied the first entries there.
func TestLeadersWithAndWithoutTheBootstrapTimeShareTheirTarget(t *testing.T) {
	for name, c := range map[string]struct {
		haveTime    []bool        // for each leader in turn
		clockBehind time.Duration // of the leaders, compared with the bootstrap time
	}{
		"a leader without it claims the target": {haveTime: []bool{false, true, false}},
		"a leader with it claims the target":    {haveTime: []bool{true, false, true}},
		"the leaders' clocks are behind":        {haveTime: []bool{true, true, true}, clockBehind: time.Hour},
	} {
		withAndWithoutIdentity(t, name, func(t *testing.T, dir string, betweenWriters func()) {
			d, times := newRealisticDataDir(t), map[bool]time.Time{true: time.Now().Add(c.clockBehind)}
			for i, hasTime := range c.haveTime {
				value := fmt.Sprint("leader ", i)
				w, _ := d.startBootstrappedAt(t, times[hasTime]).backUpAndStop(dir, value)
				if got := restored(t, backuptest.History(t, dir), backup.PointInTime{}); got != value {
					t.Fatalf("the backup has %q, want %q; the log is\n%s", got, value, &w.logs)
				}
				betweenWriters()
			}
		})
	}
}

func TestAGenerationDoesNotExpireOneWithAHigherRevision(t *testing.T) {
	generation := func(number int, revision int64, days ...int) (g backup.Generation) {
		g.Name = backup.GenerationName(number, 0)
		for _, day := range days {
			g.Add(backup.Object{
				Generation: g.Name, Kind: backup.KindSnapshot, First: uint64(day), Last: uint64(day), Revision: revision,
				Time: backuptest.Minute(0).AddDate(0, 0, day),
			})
		}
		return g
	}
	all := []backup.Generation{generation(3, 200, 10, 11, 12, 13), generation(2, 201, 3, 4), generation(1, 200, 1, 2)}
	expired := Retention{All: 1, Daily: 1}.expired(all, anyObject)
	for i, want := range []bool{true, false, true} {
		if got := slices.ContainsFunc(expired, func(obj backup.Object) bool { return obj.Generation == all[i].Name }); got != want {
			t.Errorf("objects of generation %s expire: %v", all[i].Name, got)
		}
	}
}
