package restore_test

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/state"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

// search returns the match that a search selects.
func search(t *testing.T, dir, scratch string, c restore.Change) (restore.Match, error) {
	r := restore.NewReader(backuptest.History(t, dir), scratch)
	defer r.Close()
	found, err := r.Before(t.Context(), c, backup.PointInTime{})
	if err != nil {
		return restore.Match{}, err
	}
	return found.All[found.Chosen], nil
}

func TestSearchFindsThePointBeforeAChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		n := backuptest.NewDataDir(t).Start(t)
		o := shiptest.FastOptions()
		o.SnapshotBytes = 2000 // Take several snapshots, so that the change follows one of the early ones.
		stop := shiptest.Send(n, dir, o)
		remove := func(key, end string) int64 {
			before := n.View().Keys.Revision()
			n.Do(&state.Request{DeleteRange: &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)}})
			return before
		}
		fill := func(least int) {
			backuptest.Eventually(t, "there are more snapshots", func() bool {
				n.Put("filler", "x")
				return backuptest.CountSnapshots(dir) >= least
			})
		}
		for _, key := range []string{"app/a", "app/b", "app/c", "once", "twice"} {
			n.Put(key, "first")
		}
		all := remove("app/a", "")
		fill(2)
		some := remove("app/b", "app/d")
		once := n.View().Keys.Revision()
		n.Do(&state.Request{LeaseGrant: &pb.LeaseGrantRequest{ID: 7, TTL: 1000}})
		n.Do(&state.Request{Put: &pb.PutRequest{Key: []byte("once"), Value: []byte("leased"), Lease: 7}})
		once++
		n.Do(&state.Request{LeaseRevoke: &pb.LeaseRevokeRequest{ID: 7}})
		remove("twice", "")
		n.Put("twice", "again")
		fill(3)
		second := remove("twice", "")
		fill(4)
		stop()
		for text, want := range map[string]struct {
			revision int64
			changes  int
		}{
			"deleted app/":    {all, 3},
			"deleted app/b":   {some, 1},
			"deleted once":    {once, 1}, // with its lease
			"deleted twice":   {second, 1},
			"changed twice":   {second, 1},
			"changed app/a*":  {all, 1},
			"changed filler*": {n.View().Keys.Revision() - 1, 1},
		} {
			c := testkit.Value(restore.ParseChange(text))(t)
			found, err := search(t, dir, t.TempDir(), c)
			if err != nil || found.Changes != want.changes {
				t.Errorf("%s: %+v, %v, want %d changes", text, found, err, want.changes)
				continue
			}
			made, _ := backuptest.Rebuild(t, backuptest.History(t, dir), found.Before)
			if made.Revision != want.revision {
				t.Errorf("%s: revision %d, want %d", text, made.Revision, want.revision)
			}
		}
		c := testkit.Value(restore.ParseChange("deleted filler"))(t)
		if found, err := search(t, dir, t.TempDir(), c); !errors.Is(err, restore.ErrNoPointInTime) {
			t.Errorf("a deletion that never was: %+v, %v", found, err)
		}
		gone := filepath.Join(t.TempDir(), "gone")
		if _, err := search(t, dir, gone, c); err == nil || strings.Contains(err.Error(), "remove") {
			t.Errorf("without a directory: %v", err)
		}
		for _, text := range []string{"", "deleted", "deleted ", "removed a", "changed *"} {
			if c, err := restore.ParseChange(text); err == nil {
				t.Errorf("%q is %+v", text, c)
			}
		}
	})
}
