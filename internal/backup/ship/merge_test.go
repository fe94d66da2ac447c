package ship

import (
	"fmt"
	"io"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// A merged segment contains every point in time of the small segments, so they can be removed.
func TestSmallSegmentsAreMerged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newDataDir(t).start(t)
		o := fastOptions()
		o.SnapshotBytes = 1 << 30
		o.SegmentBytes = 1 << 20
		o.MergeFrom, o.MergeInterval = 5, 200*time.Millisecond
		stop := n.send(dir, o)
		written := 0
		redundant := func() []backup.Object {
			return redundantSegments(&backuptest.History(t, dir).Generations[0], anyObject)
		}
		backuptest.Eventually(t, "objects were merged twice", func() bool {
			written++
			n.Put("key", fmt.Sprint(written))
			return len(redundant()) >= 10
		})
		stop()
		before := backuptest.History(t, dir).Generations[0]
		middle := before.Segments[len(before.Segments)/2]
		want := map[time.Time]string{}
		for _, at := range []time.Time{middle.Time, middle.Time.Add(-3 * time.Millisecond), before.Snapshots[0].Time} {
			want[at] = restored(t, backuptest.History(t, dir), backup.PointInTime{Time: at})
		}
		small := redundant()
		for _, p := range small {
			testkit.Must(t, os.Remove(backuptest.ObjectPath(dir, p)))
		}
		if left := len(backuptest.History(t, dir).Generations[0].Segments); len(small) < 10 || left != len(before.Segments)-len(small) {
			t.Errorf("%d of %d objects are left without the %d that became others", left, len(before.Segments), len(small))
		}
		for at, value := range want {
			if got := restored(t, backuptest.History(t, dir), backup.PointInTime{Time: at}); got != value {
				t.Errorf("%v: key is %q, and was %q before", at, got, value)
			}
		}
		if got := restored(t, backuptest.History(t, dir), backup.PointInTime{}); got != fmt.Sprint(written) {
			t.Errorf("the newest value is %s, want %d", got, written)
		}
	})
}

// A restore works around any one damaged object. A merged segment is equivalent to its small
// segments, and a snapshot is equivalent to the previous snapshot plus the log since then.
func TestRedundantObjectsReplaceADamagedOne(t *testing.T) {
	t.Parallel()
	whole := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		n := newDataDir(t).start(t)
		o := fastOptions()
		o.SegmentBytes, o.MergeFrom, o.MergeInterval = 1<<20, 5, 100*time.Millisecond
		stop := n.send(whole, o)
		written := 0
		backuptest.Eventually(t, "there are two snapshots, and merged segments behind the first", func() bool {
			written++
			n.Put("key", fmt.Sprint(written))
			return backuptest.CountSnapshots(whole) > 1 && len(redundantSegments(&backuptest.History(t, whole).Generations[0], anyObject)) >= 10
		})
		stop()
	})
	made, view := backuptest.Rebuild(t, backuptest.History(t, whole), backup.PointInTime{})
	at := backuptest.DirTarget(t, whole)
	g, hash := backuptest.History(t, whole).Generations[0], backuptest.HashOf(t, view.Keys)
	said := backup.Object{Generation: g.Name, Kind: backup.KindHash, First: made.At.Index, Last: made.At.Index, Revision: made.Revision}
	testkit.Must(t, testShipper(at, "").sendHash(t.Context(), said, view.Term, hash))
	small := redundantSegments(&g, anyObject)[2]
	victims := map[string]backup.Object{"a small segment": small, "the newest snapshot": g.Snapshots[len(g.Snapshots)-1]}
	for _, p := range g.Segments {
		if p.First <= small.First && p.Last > small.Last {
			victims["the merged segment"] = p
		}
	}
	for what, victim := range victims {
		for place, at := range map[string]int64{"head": 30, "content": victim.Size - 40} {
			t.Run(what+" in its "+place, func(t *testing.T) {
				dir := backuptest.CopyDir(t, whole)
				content := testkit.Value(os.ReadFile(backuptest.ObjectPath(dir, victim)))(t)
				content[at] ^= 1
				testkit.Must(t, os.WriteFile(backuptest.ObjectPath(dir, victim), content, 0o600))
				named := 0
				for _, goal := range []backup.PointInTime{{}, {Revision: small.Revision}, {Time: small.Time}, {Time: small.Time.Add(-time.Millisecond)}, {Revision: victim.Revision}} {
					want, _ := backuptest.Rebuild(t, backuptest.History(t, whole), goal)
					history := backuptest.History(t, dir)
					got, view := backuptest.Rebuild(t, history, goal)
					if !goal.Time.IsZero() && want.At.Index == victim.Last && victim.Kind == backup.KindSnapshot && got.At.Index < victim.Last {
						want = got // Only the snapshot recorded that time, and its name alone is not trusted.
					}
					if got.At != want.At || got.Revision != want.Revision || backuptest.ValueOf(t, view, "key") != fmt.Sprint(got.Revision-1) {
						t.Errorf("%s: %+v, key is %s; want %+v", goal, got, backuptest.ValueOf(t, view, "key"), want)
					}
					named += len(history.Damaged)
					for _, damage := range history.Damaged {
						if damage.Object.Name() != victim.Name() {
							t.Errorf("%s: %v was said to be damaged, and %v is", goal, damage, victim)
						}
					}
				}
				if named == 0 && what != "a small segment" { // Small segments are rarely read.
					t.Error("no restore named the damaged object")
				}
				if what != "the newest snapshot" {
					return
				}
				if _, err := restore.Verify(t.Context(), backuptest.History(t, dir), t.TempDir(), nil); err == nil || !strings.Contains(err.Error(), "remove this one") {
					t.Errorf("%v, want the damaged snapshot", err)
				}
			})
		}
	}
}

func TestOnlyFullyCoveredSegmentsAreRedundant(t *testing.T) {
	p := func(first, last uint64, at int) backup.Object {
		return backup.Object{Generation: "000001-00000000", Kind: backup.KindSegment, First: first, Last: last, Time: backuptest.Minute(at)}
	}
	g := backup.Generation{Segments: []backup.Object{ // in listing order
		p(1, 40, 10), p(1, 10, 2), p(11, 20, 4), p(21, 40, 10), // merged
		p(40, 40, 13), p(40, 40, 12), p(40, 40, 11), // idle: the newest one shows how current the backup is
		p(41, 50, 14), p(45, 60, 15), p(50, 60, 16), // from two senders
	}}
	want := fmt.Sprint([]backup.Object{g.Segments[1], g.Segments[2], g.Segments[3], g.Segments[5], g.Segments[6]})
	if got := fmt.Sprint(redundantSegments(&g, anyObject)); got != want {
		t.Errorf("%s, want %s", got, want)
	}
}

func TestRestoreContinuesWhileMergedSegmentsAreRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		whole, n := t.TempDir(), newDataDir(t).start(t)
		o := fastOptions()
		o.SegmentBytes, o.MergeFrom, o.MergeInterval, o.SnapshotBytes = 1<<20, 5, 100*time.Millisecond, 1<<30
		stop := n.send(whole, o)
		backuptest.Eventually(t, "there are merged segments", func() bool {
			n.Put("key", fmt.Sprint(n.View().Applied))
			return backuptest.CountSnapshots(whole) > 0 && len(redundantSegments(&backuptest.History(t, whole).Generations[0], anyObject)) >= 10
		})
		stop()
		g := backuptest.History(t, whole).Generations[0]
		small := redundantSegments(&g, anyObject)
		for _, goal := range []backup.PointInTime{{}, {Time: small[2].Time}} {
			want, _ := backuptest.Rebuild(t, backuptest.History(t, whole), goal)
			for removedAt := range 6 { // number of reads before the removal
				dir := backuptest.CopyDir(t, whole)
				history := backuptest.History(t, dir)
				history.Generations[0].Segments = append(small[:len(small):len(small)], g.Segments[len(g.Segments)-1:]...) // listed before the merges
				at, reads := history.Archive.Target, make(chan int, 1)
				reads <- 0
				history.Archive.Target = backuptest.OpenHook{Target: at, OnOpen: func(name string) (io.ReadCloser, error) {
					n := <-reads
					defer func() { reads <- n + 1 }()
					for i := 0; n == removedAt && i < len(small); i++ {
						os.Remove(backuptest.ObjectPath(dir, small[i]))
					}
					return at.Open(t.Context(), name)
				}}
				if got, _ := backuptest.Rebuild(t, history, goal); got != want || len(history.Damaged) > 0 {
					t.Errorf("%v, removed at read %d: %+v, %v; want %+v", goal, removedAt, got, history.Damaged, want)
				}
			}
		}
	})
}
