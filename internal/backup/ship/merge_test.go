package ship

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/testkit"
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
		redundant := func() []backup.Object { return redundantSegments(&history(t, dir).Generations[0], anyPart) }
		eventually(t, "parts were merged twice", func() bool {
			written++
			n.put("key", fmt.Sprint(written))
			return len(redundant()) >= 10
		})
		stop()
		before := history(t, dir).Generations[0]
		middle := before.Segments[len(before.Segments)/2]
		want := map[time.Time]string{}
		for _, at := range []time.Time{middle.Time, middle.Time.Add(-3 * time.Millisecond), before.Snapshots[0].Time} {
			want[at] = restored(t, history(t, dir), backup.PointInTime{Time: at})
		}
		small := redundant()
		for _, p := range small {
			testkit.Must(t, os.Remove(path(dir, p)))
		}
		if left := len(history(t, dir).Generations[0].Segments); len(small) < 10 || left != len(before.Segments)-len(small) {
			t.Errorf("%d of %d parts are left without the %d that became others", left, len(before.Segments), len(small))
		}
		for at, value := range want {
			if got := restored(t, history(t, dir), backup.PointInTime{Time: at}); got != value {
				t.Errorf("%v: key is %q, and was %q before", at, got, value)
			}
		}
		if got := restored(t, history(t, dir), backup.PointInTime{}); got != fmt.Sprint(written) {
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
		eventually(t, "there are two snapshots, and merged parts behind the first", func() bool {
			written++
			n.put("key", fmt.Sprint(written))
			return snapshots(whole) > 1 && len(redundantSegments(&history(t, whole).Generations[0], anyPart)) >= 10
		})
		stop()
	})
	made, view := rebuild(t, history(t, whole), backup.PointInTime{})
	at := dirTarget(t, whole)
	g, hash := history(t, whole).Generations[0], hashOf(t, view.Keys)
	said := backup.Object{Generation: g.Name, Kind: backup.KindHash, First: made.At.Index, Last: made.At.Index, Revision: made.Revision}
	testkit.Must(t, testShipper(at, "").sendHash(t.Context(), said, view.Term, hash))
	small := redundantSegments(&g, anyPart)[2]
	victims := map[string]backup.Object{"a small part": small, "the newest snapshot": g.Snapshots[len(g.Snapshots)-1]}
	for _, p := range g.Segments {
		if p.First <= small.First && p.Last > small.Last {
			victims["the merged part"] = p
		}
	}
	for what, victim := range victims {
		for place, at := range map[string]int64{"head": 30, "content": victim.Size - 40} {
			t.Run(what+" in its "+place, func(t *testing.T) {
				dir := copyDir(t, whole)
				content := testkit.Value(os.ReadFile(path(dir, victim)))(t)
				content[at] ^= 1
				testkit.Must(t, os.WriteFile(path(dir, victim), content, 0o600))
				named := 0
				for _, goal := range []backup.PointInTime{{}, {Revision: small.Revision}, {Time: small.Time}, {Time: small.Time.Add(-time.Millisecond)}, {Revision: victim.Revision}} {
					want, _ := rebuild(t, history(t, whole), goal)
					there := history(t, dir)
					got, view := rebuild(t, there, goal)
					if !goal.Time.IsZero() && want.At.Index == victim.Last && victim.Kind == backup.KindSnapshot && got.At.Index < victim.Last {
						want = got // Only the snapshot recorded that time, and its name alone is not trusted.
					}
					if got.At != want.At || got.Revision != want.Revision || valueOf(t, view, "key") != fmt.Sprint(got.Revision-1) {
						t.Errorf("%s: %+v, key is %s; want %+v", goal, got, valueOf(t, view, "key"), want)
					}
					named += len(there.Damaged)
					for _, damage := range there.Damaged {
						if damage.Object.Name() != victim.Name() {
							t.Errorf("%s: %v was said to be damaged, and %v is", goal, damage, victim)
						}
					}
				}
				if named == 0 && what != "a small part" { // Small segments are rarely read.
					t.Error("no restore named the damaged part")
				}
				if what != "the newest snapshot" {
					return
				}
				if _, err := restore.Verify(t.Context(), history(t, dir), t.TempDir(), nil); err == nil || !strings.Contains(err.Error(), "remove this one") {
					t.Errorf("%v, want the damaged snapshot", err)
				}
			})
		}
	}
}

func TestOnlyFullyCoveredSegmentsAreRedundant(t *testing.T) {
	p := func(first, last uint64, at int) backup.Object {
		return backup.Object{Generation: "000001-00000000", Kind: backup.KindSegment, First: first, Last: last, Time: minute(at)}
	}
	g := backup.Generation{Segments: []backup.Object{ // in listing order
		p(1, 40, 10), p(1, 10, 2), p(11, 20, 4), p(21, 40, 10), // merged
		p(40, 40, 13), p(40, 40, 12), p(40, 40, 11), // idle: the newest one shows how current the backup is
		p(41, 50, 14), p(45, 60, 15), p(50, 60, 16), // from two senders
	}}
	want := fmt.Sprint([]backup.Object{g.Segments[1], g.Segments[2], g.Segments[3], g.Segments[5], g.Segments[6]})
	if got := fmt.Sprint(redundantSegments(&g, anyPart)); got != want {
		t.Errorf("%s, want %s", got, want)
	}
}
