package backup_test

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

func TestStrayFilesDoNotAffectARestore(t *testing.T) {
	t.Parallel()
	whole := shiptest.Backup(t)
	g := backuptest.History(t, whole).Generations[0]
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
			dir := backuptest.CopyDir(t, whole)
			for _, p := range strays {
				testkit.Must(t, os.MkdirAll(filepath.Dir(backuptest.ObjectPath(dir, p)), 0o700))
				testkit.Must(t, os.WriteFile(backuptest.ObjectPath(dir, p), nil, 0o600))
			}
			for _, goal := range []backup.PointInTime{{}, {Time: middle.Time}, {Revision: middle.Revision}} {
				want, _ := backuptest.Rebuild(t, backuptest.History(t, whole), goal)
				if got, _ := backuptest.Rebuild(t, backuptest.History(t, dir), goal); got != want {
					t.Errorf("%v: %+v, want %+v", goal, got, want)
				}
			}
			if err := backuptest.RestoreError(t, dir, backup.PointInTime{Time: tomorrow}); !errors.Is(err, restore.ErrNoPointInTime) {
				t.Errorf("tomorrow: %v", err)
			}
		})
	}
}

func TestDamagedLastSegmentIsNotAStray(t *testing.T) {
	dir := shiptest.Backup(t)
	logs := backuptest.History(t, dir).Generations[0].Segments
	testkit.Must(t, os.WriteFile(backuptest.ObjectPath(dir, logs[len(logs)-1]), nil, 0o600))
	if err := backuptest.RestoreError(t, dir, backup.PointInTime{}); backup.DamageOf(err) == nil {
		t.Errorf("%v, want the damage", err)
	}
}

func TestBrokenConnectionIsNotReportedAsDamage(t *testing.T) {
	t.Parallel()
	for _, keys := range []backup.Keys{nil, {backup.NewKey(make([]byte, backup.KeyBytes))}} {
		dir := shiptest.Backup(t, keys...)
		g := backuptest.History(t, dir, keys...).Generations[0]
		for _, victim := range []backup.Object{g.Snapshots[0], g.Segments[2], g.Segments[len(g.Segments)-1]} {
			for _, cut := range []int64{0, 30, victim.Size - 40, victim.Size - 1} {
				for _, end := range []error{io.EOF, io.ErrUnexpectedEOF, target.ErrUnavailable} {
					there := backuptest.History(t, dir, keys...)
					at := there.Archive.Target
					there.Archive.Target = backuptest.OpenHook{Target: at, OnOpen: func(name string) (io.ReadCloser, error) {
						from, err := at.Open(t.Context(), name)
						if err != nil || name != victim.Name() {
							return from, err
						}
						return struct {
							io.Reader
							io.Closer
						}{io.MultiReader(io.LimitReader(from, cut), iotest.ErrReader(end)), from}, nil
					}}
					_, _, err := backuptest.TryRebuild(t, there, backup.PointInTime{})
					if !errors.Is(err, target.ErrUnavailable) || strings.Contains(err.Error(), "damaged") || len(there.Damaged)+len(there.Strays) > 0 {
						t.Errorf("%s, %v after %d bytes: %v", victim, end, cut, err)
					}
				}
			}
		}
	}
}

func TestRestoreWorksWithAnArchivedIdentity(t *testing.T) {
	dir := shiptest.Backup(t)
	before := backuptest.History(t, dir)
	archive := func(archived func(name string) bool) (*backup.History, error) {
		return backup.List(t.Context(), backuptest.OpenHook{Target: before.Archive.Target, OnOpen: func(name string) (io.ReadCloser, error) {
			if archived(name) {
				return nil, fmt.Errorf("%s: %w", name, target.ErrArchived)
			}
			return before.Archive.Open(t.Context(), name)
		}}, nil)
	}
	there := testkit.Value(archive(func(name string) bool { return name == backup.IdentityName }))(t)
	want, _ := backuptest.Rebuild(t, before, backup.PointInTime{})
	if got, _ := backuptest.Rebuild(t, there, backup.PointInTime{}); got != want || there.Cluster != before.Cluster {
		t.Errorf("%+v of cluster %s, want %+v", got, there.Cluster, want)
	}
	if _, err := archive(func(string) bool { return true }); !errors.Is(err, target.ErrArchived) {
		t.Errorf("all is archived: %v", err)
	}
}
