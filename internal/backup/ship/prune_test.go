package ship

import (
	"bytes"
	"os"
	"slices"
	"testing"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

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
