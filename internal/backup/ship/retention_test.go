package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// hour returns the time n hours after a fixed start.
func hour(n int) time.Time { return time.Date(2026, 12, 1, n, 0, 0, 0, time.UTC) }

// hourlyGeneration returns a generation with one segment of 10 entries per hour, and with snapshots
// at the given hours.
func hourlyGeneration(number int, from, to int, snapshots ...int) backup.Generation {
	g := backup.Generation{Name: backup.GenerationName(number, 0), Number: number}
	for h := from; h < to; h++ {
		last := uint64(h-from+1) * 10
		if slices.Contains(snapshots, h) {
			g.Snapshots = append(g.Snapshots, backup.Object{Generation: g.Name, Kind: backup.KindSnapshot, First: last, Last: last, Revision: int64(last), Time: hour(h)})
		}
		g.Segments = append(g.Segments, backup.Object{Generation: g.Name, Kind: backup.KindSegment, First: last + 1, Last: last + 10, Revision: int64(last) + 10, Time: hour(h)})
	}
	return g
}

// days returns the hours of daily snapshots that are taken at the given hour of the day.
func days(from, to, at int) (all []int) {
	for d := from; d < to; d++ {
		all = append(all, 24*d+at)
	}
	return all
}

func without(generations []backup.Generation, gone []backup.Object) (left []backup.Generation) {
	names := map[string]bool{}
	for _, p := range gone {
		names[p.Name()] = true
	}
	is := func(p backup.Object) bool { return names[p.Name()] }
	for _, g := range generations {
		g.Snapshots = slices.DeleteFunc(slices.Clone(g.Snapshots), is)
		g.Segments = slices.DeleteFunc(slices.Clone(g.Segments), is)
		if len(g.Snapshots)+len(g.Segments) > 0 {
			left = append(left, g)
		}
	}
	return left
}

// restorable returns the times that can be restored from a snapshot, and those that can be restored
// by replaying segments.
func restorable(generations []backup.Generation) (snapshots, segments []time.Time) {
	for i := range generations {
		g := &generations[i]
		for _, s := range g.Snapshots {
			snapshots = append(snapshots, s.Time)
		}
		for _, p := range g.Segments {
			if len(g.Snapshots) == 0 || p.Last < g.Snapshots[0].Last {
				continue
			}
			from := g.Snapshots[0]
			for _, s := range g.Snapshots {
				if s.Last <= p.First {
					from = s
				}
			}
			if parts, err := g.Chain(from, p.Last, 0); err == nil && len(parts) > 0 && parts[len(parts)-1] == p {
				segments = append(segments, p.Time)
			}
		}
	}
	slices.SortFunc(snapshots, time.Time.Compare)
	slices.SortFunc(segments, time.Time.Compare)
	return snapshots, segments
}

func TestRetentionKeepsFullDaysAndDailySnapshots(t *testing.T) {
	rule := Retention{All: 2, Daily: 30}
	// 50 days with two snapshots each; the newest hour is 12:00 of day 49.
	all := []backup.Generation{hourlyGeneration(1, 0, 24*49+13, append(days(0, 50, 5), days(0, 49, 17)...)...)}
	slices.SortFunc(all[0].Snapshots, func(a, b backup.Object) int { return cmp.Compare(a.Last, b.Last) })
	left := without(all, rule.expired(all, anyObject))
	snapshots, segments := restorable(left)
	if want := hour(24 * 46).Add(17 * time.Hour); !segments[0].Equal(want) {
		t.Errorf("the log is kept from %v on, want %v: the snapshot that leads to the two days", segments[0], want)
	}
	if len(segments) != 24*49+13-(24*46+17) {
		t.Errorf("%d hours of the log", len(segments))
	}
	if first, want := snapshots[0], hour(24*19+17); !first.Equal(want) {
		t.Errorf("the oldest snapshot is of %v, want %v", first, want)
	}
	perDay := map[time.Time]int{}
	for _, s := range snapshots {
		perDay[s.Truncate(24*time.Hour)]++
	}
	if len(perDay) != 31 || perDay[hour(24*30)] != 1 || perDay[hour(24*47)] != 2 {
		t.Errorf("snapshots of %d days: %v", len(perDay), perDay)
	}
	if again := rule.expired(left, anyObject); len(again) != 0 {
		t.Errorf("%d objects are removed the next time", len(again))
	}
	if nothing := (Retention{}).expired(all, anyObject); nothing != nil {
		t.Errorf("%d objects are removed without a rule", len(nothing))
	}
}

// Pruning may be interrupted at any point. Everything that remains must be restorable, including
// everything that the retention policy keeps.
func TestInterruptedPruningLeavesARestorableBackup(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	random := rand.New(rand.NewPCG(testkit.Seed(t), 1))
	for range 30 {
		var all []backup.Generation
		at := 0
		for number := range 1 + random.IntN(4) {
			to := at + 1 + random.IntN(24*8)
			var snapshots []int
			for h := at; h < to; h++ {
				if random.IntN(20) == 0 || h == at && random.IntN(3) > 0 {
					snapshots = append(snapshots, h)
				}
			}
			all = append([]backup.Generation{hourlyGeneration(number+1, at, to, snapshots...)}, all...)
			at = to + random.IntN(100)
		}
		rule := Retention{All: 1 + random.IntN(2), Daily: random.IntN(6)}
		gone := rule.expired(all, anyObject)
		keptSnapshots, keptLogs := restorable(without(all, gone))
		before, _ := restorable(all)
		if len(before) > 0 && len(keptSnapshots) == 0 {
			t.Fatal("nothing is left that can be restored")
		}
		for range 6 {
			cut := random.IntN(len(gone) + 1)
			snapshots, segments := restorable(without(all, gone[:cut]))
			if missing := lacks(snapshots, keptSnapshots) + lacks(segments, keptLogs); missing > 0 {
				t.Fatalf("%d points in time that are to be kept cannot be restored after %d of %d steps", missing, cut, len(gone))
			}
			for _, p := range rule.expired(without(all, gone[:cut]), anyObject) {
				if !slices.Contains(gone[cut:], p) {
					t.Fatalf("after %d of %d steps %v is removed, too", cut, len(gone), p)
				}
			}
		}
	}
}

func lacks(have, want []time.Time) (n int) {
	for _, w := range want {
		if _, found := slices.BinarySearchFunc(have, w, time.Time.Compare); !found {
			n++
		}
	}
	return n
}

func TestClockJumpDoesNotExpireRecentObjects(t *testing.T) {
	g := hourlyGeneration(1, 0, 48, 0, 24)
	for _, years := range []int{10, -10} {
		jumped := g
		jumped.Segments = slices.Clone(g.Segments)
		for i := 40; i < 48; i++ {
			jumped.Segments[i].Time = jumped.Segments[i].Time.AddDate(years, 0, 0)
		}
		if gone := (Retention{All: 2, Daily: 30}).expired([]backup.Generation{jumped}, anyObject); len(gone) > 0 {
			t.Errorf("a clock that jumps by %d years removes %d objects", years, len(gone))
		}
	}
}

// A target that has accepted segments but no snapshot for months still keeps the last restorable
// generation.
func TestUnrestorableGenerationMakesNothingExpire(t *testing.T) {
	old := hourlyGeneration(1, 0, 30, 0)
	newest := hourlyGeneration(2, 40, 24*100)
	if gone := (Retention{All: 2, Daily: 30}).expired([]backup.Generation{newest, old}, anyObject); len(gone) > 0 {
		t.Errorf("%d objects are removed, such as %v", len(gone), gone[0])
	}
}

// TestPruningRemovesExpiredObjects runs the pruning that a sender does once an hour.
func TestPruningRemovesExpiredObjects(t *testing.T) {
	p := backuptest.NewBuilder(t)
	at := backup.Archive{Target: p.Target, Cluster: backuptest.ClusterID.String(), Keys: nil}
	for _, g := range []backup.Generation{hourlyGeneration(1, 0, 24*6, 2, 30, 60, 90, 120), hourlyGeneration(2, 24*6, 24*9, 24*6, 24*7)} {
		writeEmptyObjects(t, at, slices.Concat(g.Snapshots, g.Segments)...)
	}
	parts, err := removeExpired(context.Background(), at, Retention{All: 1, Daily: 5})
	testkit.Must(t, err)
	h := testkit.Value(backup.List(context.Background(), p.Target, nil))(t)
	var left []string
	for _, g := range h.Generations {
		left = append(left, fmt.Sprintf("%d: %d snapshots, %d logs", g.Number, len(g.Snapshots), len(g.Segments)))
	}
	if got, want := strings.Join(left, "; "), "2: 2 snapshots, 48 logs; 1: 2 snapshots, 0 logs"; got != want {
		t.Errorf("%d were removed, and left are %s, want %s", parts, got, want)
	}
	parts, err = removeExpired(context.Background(), at, Retention{All: 1, Daily: 5})
	if parts != 0 || err != nil {
		t.Errorf("%d more, %v", parts, err)
	}
}

func TestExpiredPointInTimeIsRejected(t *testing.T) {
	p := backuptest.NewBuilder(t)
	const name = "000001-00000000"
	p.AddSnapshot(name, 10, 5, backuptest.Minute(0))
	p.AddSnapshot(name, 50, 40, backuptest.Minute(20))
	p.AddSnapshot(name, 90, 80, backuptest.Minute(40))
	p.AddSegment(name, 91, backup.Timestamp{Time: backuptest.Minute(41), Index: 95, Revision: 85})
	for _, test := range []struct {
		at    time.Time
		index uint64 // 0 if the restore is rejected
	}{{backuptest.Minute(0), 10}, {backuptest.Minute(1), 0}, {backuptest.Minute(19), 0}, {backuptest.Minute(20), 50}, {backuptest.Minute(30), 0}, {backuptest.Minute(40), 90}, {backuptest.Minute(41), 95}} {
		got, err := p.Plan(backup.PointInTime{Time: test.at})
		var gap *backup.GapError
		switch {
		case test.index == 0 && !errors.As(err, &gap), test.index != 0 && err != nil:
			t.Errorf("%v: %+v, %v", test.at, got, err)
		case err == nil && (got.Snapshot.Last != test.index && got.Index != test.index):
			t.Errorf("%v: entry %d, want %d", test.at, got.Index, test.index)
		}
	}
	for _, goal := range []backup.PointInTime{{Generation: name, Index: 30}, {Revision: 20}, {Revision: 60}} {
		if got, err := p.Plan(goal); !errors.As(err, new(*backup.GapError)) {
			t.Errorf("%v: %+v, %v", goal, got, err)
		}
	}
}

// The sender prunes expired objects while it continues to send.
func TestSenderPrunesExpiredObjects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		at := backuptest.DirTarget(t, dir)
		testkit.Must(t, testShipper(at, "").claim(t.Context()))
		writeDailySnapshots(t, at, 6)
		o := fastOptions()
		o.Retention, o.RemovalInterval = Retention{All: 1, Daily: 3}, time.Millisecond
		n := newDataDir(t).start(t)
		n.send(dir, o)
		backuptest.Eventually(t, "three old snapshots are left", func() bool {
			h := backuptest.History(t, dir)
			return len(h.Generations) == 2 && len(h.Generations[0].Snapshots) > 0 && len(h.Generations[1].Snapshots) == 3
		})
		n.Put("key", "value")
		n.AwaitSent(dir)
	})
}
