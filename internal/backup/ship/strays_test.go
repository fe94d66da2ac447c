package ship

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/testkit"
)

func TestStrayFilesDoNotAffectARestore(t *testing.T) {
	t.Parallel()
	_, whole := backedUp(t)
	g := history(t, whole).Generations[0]
	middle, end := g.Segments[2], g.Segments[len(g.Segments)-1]
	tomorrow := end.Time.Add(24 * time.Hour)
	stray := func(generation string, k backup.Kind, first, last uint64, revision int64, at time.Time) backup.Object {
		return backup.Object{Generation: generation, Kind: k, First: first, Last: last, Revision: revision, Time: at}
	}
	for name, strays := range map[string][]backup.Object{
		"a newer generation": {
			stray("000009-00000000", backup.KindSnapshot, 5, 5, 2, middle.Time.Add(-time.Hour)), stray("000009-00000000", backup.KindSegment, 6, 900, 800, tomorrow),
		},
		"a later snapshot":            {stray(g.Name, backup.KindSnapshot, 9000, 9000, 9000, tomorrow)},
		"a later log":                 {stray(g.Name, backup.KindSegment, 9000, 9999, 9000, tomorrow)},
		"a log that has all and more": {stray(g.Name, backup.KindSegment, 2, 9999, 9000, tomorrow)},
		"an early time":               {stray(g.Name, backup.KindSegment, end.Last-1, end.Last-1, end.Revision, g.Snapshots[0].Time)},
		"an early revision":           {stray(g.Name, backup.KindSnapshot, end.Last-1, end.Last-1, 2, end.Time)},
	} {
		t.Run(name, func(t *testing.T) {
			dir := copyDir(t, whole)
			for _, p := range strays {
				testkit.Must(t, os.MkdirAll(filepath.Dir(path(dir, p)), 0o700))
				testkit.Must(t, os.WriteFile(path(dir, p), nil, 0o600))
			}
			for _, goal := range []backup.PointInTime{{}, {Time: middle.Time}, {Revision: middle.Revision}} {
				want, _ := rebuild(t, history(t, whole), goal)
				if got, _ := rebuild(t, history(t, dir), goal); got != want {
					t.Errorf("%v: %+v, want %+v", goal, got, want)
				}
			}
			if err := restoreError(t, dir, backup.PointInTime{Time: tomorrow}); !errors.Is(err, restore.ErrNoPointInTime) {
				t.Errorf("tomorrow: %v", err)
			}
		})
	}
}

func TestDamagedLastSegmentIsNotAStray(t *testing.T) {
	_, dir := backedUp(t)
	logs := history(t, dir).Generations[0].Segments
	testkit.Must(t, os.WriteFile(path(dir, logs[len(logs)-1]), nil, 0o600))
	if err := restoreError(t, dir, backup.PointInTime{}); backup.DamageOf(err) == nil {
		t.Errorf("%v, want the damage", err)
	}
}

// openHook is a target whose Open method the test replaces.
type openHook struct {
	target.Target
	open func(name string) (io.ReadCloser, error)
}

func (m openHook) Open(_ context.Context, name string) (io.ReadCloser, error) { return m.open(name) }

func TestRestoreContinuesWhileMergedSegmentsAreRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		whole, n := t.TempDir(), newDataDir(t).start(t)
		o := fastOptions()
		o.SegmentBytes, o.MergeFrom, o.MergeInterval, o.SnapshotBytes = 1<<20, 5, 100*time.Millisecond, 1<<30
		stop := n.send(whole, o)
		eventually(t, "there are merged parts", func() bool {
			n.put("key", fmt.Sprint(n.View().Applied))
			return snapshots(whole) > 0 && len(redundantSegments(&history(t, whole).Generations[0], anyPart)) >= 10
		})
		stop()
		g := history(t, whole).Generations[0]
		small := redundantSegments(&g, anyPart)
		for _, goal := range []backup.PointInTime{{}, {Time: small[2].Time}} {
			want, _ := rebuild(t, history(t, whole), goal)
			for removedAt := range 6 { // number of reads before the removal
				dir := copyDir(t, whole)
				there := history(t, dir)
				there.Generations[0].Segments = append(small[:len(small):len(small)], g.Segments[len(g.Segments)-1:]...) // listed before the merges
				at, reads := there.Archive.Target, make(chan int, 1)
				reads <- 0
				there.Archive.Target = openHook{at, func(name string) (io.ReadCloser, error) {
					n := <-reads
					defer func() { reads <- n + 1 }()
					for i := 0; n == removedAt && i < len(small); i++ {
						os.Remove(path(dir, small[i]))
					}
					return at.Open(t.Context(), name)
				}}
				if got, _ := rebuild(t, there, goal); got != want || len(there.Damaged) > 0 {
					t.Errorf("%v, removed at read %d: %+v, %v; want %+v", goal, removedAt, got, there.Damaged, want)
				}
			}
		}
	})
}

func TestBrokenConnectionIsNotReportedAsDamage(t *testing.T) {
	t.Parallel()
	for _, keys := range []backup.Keys{nil, {backup.NewKey(make([]byte, backup.KeyBytes))}} {
		_, dir := backedUp(t, keys...)
		g := history(t, dir, keys...).Generations[0]
		for _, victim := range []backup.Object{g.Snapshots[0], g.Segments[2], g.Segments[len(g.Segments)-1]} {
			for _, cut := range []int64{0, 30, victim.Size - 40, victim.Size - 1} {
				for _, end := range []error{io.EOF, io.ErrUnexpectedEOF, target.ErrUnavailable} {
					there := history(t, dir, keys...)
					at := there.Archive.Target
					there.Archive.Target = openHook{at, func(name string) (io.ReadCloser, error) {
						from, err := at.Open(t.Context(), name)
						if err != nil || name != victim.Name() {
							return from, err
						}
						return struct {
							io.Reader
							io.Closer
						}{io.MultiReader(io.LimitReader(from, cut), iotest.ErrReader(end)), from}, nil
					}}
					_, _, err := tryRebuild(t, there, backup.PointInTime{})
					if !errors.Is(err, target.ErrUnavailable) || strings.Contains(err.Error(), "damaged") || len(there.Damaged)+len(there.Strays) > 0 {
						t.Errorf("%s, %v after %d bytes: %v", victim, end, cut, err)
					}
				}
			}
		}
	}
}

func TestRestoreWorksWithAnArchivedIdentity(t *testing.T) {
	_, dir := backedUp(t)
	before := history(t, dir)
	archive := func(archived func(name string) bool) (*backup.History, error) {
		return backup.List(t.Context(), openHook{before.Archive.Target, func(name string) (io.ReadCloser, error) {
			if archived(name) {
				return nil, fmt.Errorf("%s: %w", name, target.ErrArchived)
			}
			return before.Archive.Open(t.Context(), name)
		}}, nil)
	}
	there := testkit.Value(archive(func(name string) bool { return name == backup.IdentityName }))(t)
	want, _ := rebuild(t, before, backup.PointInTime{})
	if got, _ := rebuild(t, there, backup.PointInTime{}); got != want || there.Cluster != before.Cluster {
		t.Errorf("%+v of cluster %s, want %+v", got, there.Cluster, want)
	}
	if _, err := archive(func(string) bool { return true }); !errors.Is(err, target.ErrArchived) {
		t.Errorf("all is archived: %v", err)
	}
}
