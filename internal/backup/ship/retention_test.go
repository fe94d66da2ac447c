package ship

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/bits"
	"math/rand/v2"
	"os"
	"path"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/klauspost/compress/zstd"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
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
		revision := int64(h+1) * 10 // It continues across generations.
		if slices.Contains(snapshots, h) {
			g.Snapshots = append(g.Snapshots, backup.Object{Generation: g.Name, Kind: backup.KindSnapshot, First: last, Last: last, Revision: revision, Time: hour(h)})
		}
		g.Segments = append(g.Segments, backup.Object{Generation: g.Name, Kind: backup.KindSegment, First: last + 1, Last: last + 10, Revision: revision + 10, Time: hour(h)})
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

func TestBackupDoesNotGrowInElevenYears(t *testing.T) {
	testkit.Slow(t)
	rule := Retention{All: 2, Daily: 30}
	var all []backup.Generation
	for month := range 11*365/30 + 1 { // Each month has a generation of its own.
		first, end := 30*month, 30*(month+1)
		all = slices.Insert(all, 0, hourlyGeneration(month+1, 24*first, 24*end, days(first, end, 0)...)) // A listing has the newest first.
		all = without(all, rule.expired(all, anyObject))
		objects := 0
		for _, g := range all {
			objects += len(g.Snapshots) + len(g.Segments)
		}
		if snapshots, _ := restorable(all); len(snapshots) < 30 || objects > 33+3*24 {
			t.Fatalf("after %d days, the backup has %d snapshots among %d objects", end, len(snapshots), objects)
		}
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
		keptSnapshots, keptSegments := restorable(without(all, gone))
		before, _ := restorable(all)
		if len(before) > 0 && len(keptSnapshots) == 0 {
			t.Fatal("nothing is left that can be restored")
		}
		for range 6 {
			cut := random.IntN(len(gone) + 1)
			snapshots, segments := restorable(without(all, gone[:cut]))
			if missing := lacks(snapshots, keptSnapshots) + lacks(segments, keptSegments); missing > 0 {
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
		testkit.Must(t, testShipper(at, "").confirmClaim(t.Context()))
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

// writeEmptyObjects writes objects that have a valid header and no content.
func writeEmptyObjects(t *testing.T, at backup.Archive, parts ...backup.Object) {
	t.Helper()
	encoder := backup.NewEncoder()
	for _, p := range parts {
		body := testkit.Value(backup.EncodeSegment(backup.Header{Cluster: at.Cluster, Name: p.Name()}, at.Keys.First(), nil, encoder))(t)
		testkit.Must(t, at.Create(t.Context(), p.Name(), bytes.NewReader(body), int64(len(body))))
	}
}

// writeDailySnapshots writes a generation with one snapshot per day.
func writeDailySnapshots(t *testing.T, at target.Target, days int) {
	for day := range days {
		index := uint64(day + 1)
		writeEmptyObjects(t, backup.Archive{Target: at, Cluster: backuptest.ClusterID.String()}, backup.Object{Generation: backup.GenerationName(1, 0), Kind: backup.KindSnapshot, First: index, Last: index, Revision: 1, Time: hour(24 * day)})
	}
}

// An attacker who can add files does not have the key, and so cannot create an authentic header.
func TestForgedObjectsMakeNothingExpire(t *testing.T) {
	t.Parallel()
	g := hourlyGeneration(1, 0, 24*5, days(0, 5, 1)...)
	each := func(count int, object func(i int) backup.Object) (all []backup.Object) {
		for i := range count {
			all = append(all, object(i))
		}
		return all
	}
	snapshot := func(generation string, index uint64, at time.Time) backup.Object {
		return backup.Object{Generation: generation, Kind: backup.KindSnapshot, First: index, Last: index, Time: at}
	}
	for name, added := range map[string][]backup.Object{
		"snapshots of later days": each(40, func(i int) backup.Object { return snapshot(g.Name, uint64(5000+i), hour(24*(6+i))) }),
		"a later generation":      each(40, func(i int) backup.Object { return snapshot(backup.GenerationName(2, 0), uint64(i+1), hour(24*(6+i))) }),
		"a log of later days": each(40, func(i int) backup.Object {
			return backup.Object{Generation: g.Name, Kind: backup.KindSegment, First: uint64(5000 + i), Last: uint64(5000 + i), Time: hour(24 * (6 + i))}
		}),
		"a later snapshot for each day":     each(5, func(i int) backup.Object { return snapshot(g.Name, g.Snapshots[i].Last+220, hour(24*i+23)) }),
		"an object that seems to be merged": {{Generation: g.Name, Kind: backup.KindSegment, First: 1, Last: 5000, Time: hour(24*5 - 1)}},
	} {
		t.Run(name, func(t *testing.T) {
			dir, rule := t.TempDir(), Retention{All: 2, Daily: 30}
			to := backuptest.DirTarget(t, dir)
			at := backup.Archive{Target: to, Cluster: backuptest.ClusterID.String(), Keys: backup.Keys{backuptest.NewKey(1)}}
			writeEmptyObjects(t, at, slices.Concat(g.Snapshots, g.Segments)...)
			writeEmptyObjects(t, backup.Archive{Target: to, Cluster: at.Cluster}, added...)
			testkit.Must(t, os.Truncate(backuptest.ObjectPath(dir, added[0]), 0))
			if len(added) == 1 {
				testkit.Must(t, os.WriteFile(backuptest.ObjectPath(dir, added[0]), make([]byte, 1000), 0o600))
			}
			testkit.Value(removeExpired(t.Context(), at, rule))(t)
			kept := without([]backup.Generation{g}, rule.expired([]backup.Generation{g}, anyObject))[0]
			for _, p := range slices.Concat(kept.Snapshots, kept.Segments) {
				if _, err := os.Stat(backuptest.ObjectPath(dir, p)); err != nil {
					t.Fatal(err)
				}
			}
		})
	}
}

func TestObjectsEncryptedWithAnOldKeyExpire(t *testing.T) {
	all := []backup.Generation{hourlyGeneration(2, 24*3, 24*10, days(3, 10, 0)...), hourlyGeneration(1, 0, 24*3, days(0, 3, 0)...)}
	asked := 0
	left := without(all, Retention{All: 2, Daily: 5}.expired(all, func(p backup.Object) bool {
		asked++
		return p.Generation == all[0].Name
	}))
	if len(left) != 1 || asked > 40 {
		t.Errorf("%d generations are left, after %d looks at heads", len(left), asked)
	}
}

func TestSnapshotsOfAnIdleClusterExpire(t *testing.T) {
	g := backup.Generation{Name: backup.GenerationName(1, 0)}
	for day := range 50 {
		g.Snapshots = append(g.Snapshots, backup.Object{Generation: g.Name, Kind: backup.KindSnapshot, First: 7, Last: 7, Time: hour(24*day + 12)})
	}
	for daily, want := range map[int]int{30: 31, 0: 4} { // three days, plus the snapshot that precedes them
		if left := without([]backup.Generation{g}, Retention{All: 2, Daily: daily}.expired([]backup.Generation{g}, anyObject))[0].Snapshots; len(left) != want || left[want-1] != g.Snapshots[49] {
			t.Errorf("with %d daily snapshots %d are left, want the newest %d", daily, len(left), want)
		}
	}
}

func TestInventoryDistinguishesGapsFromExpiredObjects(t *testing.T) {
	dir, all := t.TempDir(), []backup.Generation{hourlyGeneration(1, 0, 24*4, 0, 24, 48, 80)}
	to := backuptest.DirTarget(t, dir)
	g := without(all, Retention{All: 1, Daily: 30}.expired(all, anyObject))[0]
	g.Segments = slices.DeleteFunc(g.Segments, func(p backup.Object) bool { return p.Time.Equal(hour(60)) || p.Time.Equal(hour(90)) })
	verification := backup.Object{Generation: g.Name, Kind: backup.KindVerification, First: 830, Last: 830, Time: hour(82)}
	writeEmptyObjects(t, backup.Archive{Target: to, Cluster: backuptest.ClusterID.String()}, slices.Concat(g.Snapshots, g.Segments, []backup.Object{verification})...)
	for _, added := range []backup.Object{ // These objects would close the last gap.
		{Generation: g.Name, Kind: backup.KindSnapshot, First: 970, Last: 970, Time: hour(200)},
		{Generation: g.Name, Kind: backup.KindSegment, First: 911, Last: 2000, Time: hour(200)},
	} {
		testkit.Must(t, os.WriteFile(backuptest.ObjectPath(dir, added), make([]byte, 1000), 0o600))
	}
	inventory := testkit.Value(backuptest.History(t, dir).Inventory(t.Context()))(t)
	var got strings.Builder
	for _, s := range inventory[0].Spans {
		fmt.Fprintf(&got, "%v-%v", s.From.Sub(hour(0)).Hours(), s.To.Sub(hour(0)).Hours())
		if !s.Verified.IsZero() {
			got.WriteString(" verified")
		}
		if s.Gap != nil {
			fmt.Fprintf(&got, " gap %d-%d until %v", s.Gap.First, s.Gap.Last, s.Gap.Until.Sub(hour(0)).Hours())
		}
		got.WriteString("; ")
	}
	if want := "0-0; 24-24; 48-59 gap 611-620 until 80; 80-89 verified gap 911-920 until 95; "; got.String() != want || inventory[0].Snapshots != 4 || inventory[0].Unreadable != 2 {
		t.Errorf("%s%d snapshots, %d unreadable; want %s", &got, inventory[0].Snapshots, inventory[0].Unreadable, want)
	}
}

// nameTarget is a target whose objects have only a valid header. It lists them in the order of the slice.
type nameTarget struct {
	target.Target
	objects []backup.Object
	removed map[string]bool // has every object from the start, so that removals allocate nothing
	encoder *zstd.Encoder
	walked  func() // if not nil, it is called after the last name of a listing
}

func newNameTarget(all ...backup.Generation) *nameTarget {
	n := &nameTarget{removed: map[string]bool{}, encoder: backup.NewEncoder(zstd.WithWindowSize(zstd.MinWindowSize))}
	for _, g := range all {
		n.objects = slices.Concat(n.objects, g.Segments, g.Snapshots)
	}
	for _, obj := range n.objects {
		n.removed[obj.Name()] = false
	}
	return n
}

func (n *nameTarget) List(context.Context, string) ([]target.Object, error) {
	folders := map[target.Object]bool{}
	for _, obj := range n.objects {
		folders[target.Object{Name: obj.Generation + "/"}] = true
	}
	return slices.Collect(maps.Keys(folders)), nil
}

func (n *nameTarget) Walk(_ context.Context, folder, after string, visit func(target.Object) error) error {
	for _, obj := range n.objects {
		if name := obj.Name(); obj.Generation == folder && path.Base(name) > after && !n.removed[name] {
			if err := visit(target.Object{Name: path.Base(name), Size: backup.MinObjectBytes}); err != nil {
				return err
			}
		}
	}
	if n.walked != nil {
		n.walked()
	}
	return nil
}

func (n *nameTarget) Open(_ context.Context, name string) (io.ReadCloser, error) {
	if n.removed[name] {
		return nil, target.ErrNotFound
	}
	body, err := backup.EncodeSegment(backup.Header{Name: name}, nil, nil, n.encoder)
	return io.NopCloser(bytes.NewReader(body)), err
}

func (n *nameTarget) Remove(_ context.Context, name string) error {
	n.removed[name] = true
	return nil
}

func TestPruningInBatchesRemovesWhatTheWholeListingWould(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 1))
	for range 30 {
		var all []backup.Generation
		for number := range 1 + random.IntN(3) {
			from := 150 * number
			g := hourlyGeneration(number+1, from, from+150, random.Perm(450)[:random.IntN(25)]...)
			jump := time.Duration(random.IntN(200)-100) * time.Hour
			for i := random.IntN(300); i < len(g.Segments); i++ {
				g.Segments[i].Time = g.Segments[i].Time.Add(jump)
			}
			all = slices.Insert(all, 0, g)
		}
		merged := all[0].Segments[149]
		merged.First = all[0].Segments[130].First
		all[0].Add(merged)
		all[0].Sort()
		at := newNameTarget(all...)
		random.Shuffle(len(at.objects), func(i, j int) { at.objects[i], at.objects[j] = at.objects[j], at.objects[i] })
		s := sweep{archive: backup.Archive{Target: at}, rule: Retention{All: 1 + random.IntN(8), Daily: random.IntN(12)}, batch: 25}
		testkit.Must(t, s.run(t.Context()))
		want := s.rule.expired(all, anyObject)
		for _, obj := range at.objects {
			if removed := at.removed[obj.Name()]; removed != slices.Contains(want, obj) {
				t.Fatalf("%+v: %s is removed: %t", s.rule, obj, removed)
			}
		}
	}
}

func TestPruningKeepsObjectsThatAreListedTwice(t *testing.T) {
	g := hourlyGeneration(1, 0, 240, days(0, 10, 0)...)
	at := newNameTarget(g, g)
	s := sweep{archive: backup.Archive{Target: at}, rule: Retention{All: 2, Daily: 6}, batch: 25}
	testkit.Must(t, s.run(t.Context()))
	want := s.rule.expired([]backup.Generation{g}, anyObject)
	for _, obj := range g.NewestFirst() {
		if removed := at.removed[obj.Name()]; removed != slices.Contains(want, obj) {
			t.Errorf("%s is removed: %t", obj, removed)
		}
	}
}

// emptyListings is a target some of whose listings are empty.
type emptyListings struct {
	target.Target
	pattern int // has a bit for each further listing, which is set if that listing is empty
}

func (e *emptyListings) Walk(ctx context.Context, folder, after string, visit func(target.Object) error) error {
	isEmpty := e.pattern&1 != 0
	if e.pattern >>= 1; isEmpty {
		return nil
	}
	return e.Target.Walk(ctx, folder, after, visit)
}

func TestEmptyListingsRemoveNothingThatIsRetained(t *testing.T) {
	const listings = 6 // three of each generation
	for pattern := range 1 << listings {
		at := &emptyListings{newNameTarget(hourlyGeneration(2, 30, 60, 30), hourlyGeneration(1, 0, 30, 0)), pattern}
		s := sweep{archive: backup.Archive{Target: at}, rule: Retention{All: 7}, batch: 5}
		if err := s.run(t.Context()); s.removed > 0 || err == nil && bits.OnesCount(uint(pattern)) == 1 {
			t.Errorf("listings %06b: %d objects were removed: %v", pattern, s.removed, err)
		}
	}
}

// The test measures the heap, so it must not run in parallel.
func TestLongListingIsNotHeldInMemory(t *testing.T) {
	testkit.Slow(t)
	const count, lost, perDay = 120_000, 1000, 17_280
	g := backup.Generation{Name: backup.GenerationName(1, 0)}
	for i := range uint64(count) {
		obj := backup.Object{Generation: g.Name, Kind: backup.KindSegment, First: i, Last: i, Time: hour(0).Add(time.Duration(i) * 5 * time.Second)}
		if i != lost {
			g.Add(obj)
		}
		if i%perDay == 0 {
			obj.Kind = backup.KindSnapshot
			g.Add(obj)
		}
	}
	at := newNameTarget(g)
	g = backup.Generation{Name: g.Name}
	heap := func() int64 { return int64(testkit.LiveMemory().HeapAlloc) }
	before := heap()
	at.walked = func() {
		if grown := heap() - before; grown > 12<<20 {
			t.Errorf("the listing takes %d MiB", grown>>20)
		}
	}
	testkit.Must(t, g.ListRecent(t.Context(), at, 0))
	if end, _ := g.Newest(); end.Folded || end.Last != count-1 || !g.Restores(lost-1) || g.Restores(lost) || findLoss(&g, g.Snapshots[1], end.Last) != nil {
		t.Errorf("the listing begins with %v and ends with %v", g.Segments[:3], end)
	}
	g = backup.Generation{}
	if removed, err := removeExpired(t.Context(), backup.Archive{Target: at}, Retention{All: 1}); err != nil || removed != 5*perDay-1+5 {
		t.Errorf("%d objects were removed, want five days and their snapshots: %v", removed, err)
	}
}
