package ship

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// After a rollback to an old disk image, new entries have the same indexes, and here the same
// terms, as entries in the backup.
func TestRollbackStartsANewGeneration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, dir := newDataDir(t), t.TempDir()
		h.start(t).Stop()
		image := h.image(t)

		n := h.start(t)
		stop := n.send(dir, fastOptions())
		for range 50 {
			n.Put("key", "of the first life")
		}
		old := n.View().Keys.Revision()
		stop()
		n.Stop()

		n = image.start(t)
		for range 60 {
			n.Put("key", "of the second life")
		}
		stop = n.send(dir, fastOptions())
		backuptest.Eventually(t, "the next generation has a snapshot", func() bool {
			all := backuptest.History(t, dir).Generations
			return len(all) == 2 && len(all[0].Snapshots) > 0
		})
		n.Put("last", "one")
		stop()
		history := backuptest.History(t, dir)
		if got := restored(t, history, backup.PointInTime{}); got != "of the second life" {
			t.Errorf("the newest point in time is %s", got)
		}
		if got := restored(t, history, backup.PointInTime{Revision: old}); got != "of the first life" {
			t.Errorf("revision %d is %s", old, got)
		}
	})
}

func TestPurgedWALStartsANewGeneration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, dir := newDataDir(t), t.TempDir()
		h.SegmentBytes, h.KeepSegments = 4<<10, 1
		n := h.start(t)
		stop := n.send(dir, fastOptions())
		stop()
		for range 500 {
			n.Put("key", "while the target was away")
		}
		n.Persist()
		testkit.Must(t, n.WAL.Purge(1))
		stop = n.send(dir, fastOptions())
		backuptest.Eventually(t, "the next generation has a snapshot", func() bool {
			all := backuptest.History(t, dir).Generations
			return len(all) == 2 && len(all[0].Snapshots) > 0
		})
		stop()
	})
}

// A sender stopped after it had sent a snapshot but before it had sent the log up to that snapshot.
// The key of the earlier segments was then removed from the key file.
func TestSegmentsWithALostKeyDoNotStallTheSender(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		before, now := backuptest.NewKey(1), backuptest.NewKey(2)
		n, dir, o := newDataDir(t).start(t), t.TempDir(), fastOptions()
		o.Keys = backup.Keys{before}
		stop := n.send(dir, o)
		n.Put("key", "value")
		stop()
		first := backuptest.History(t, dir, before).Generations[0]
		o.Keys = backup.Keys{now, before}
		stop = n.send(dir, o)
		backuptest.Eventually(t, "there is another snapshot", func() bool {
			n.Put("key", strings.Repeat("value", 100))
			return backuptest.CountSnapshots(dir) > len(first.Snapshots)
		})
		stop()
		for _, p := range backuptest.History(t, dir, before, now).Generations[0].Segments[len(first.Segments):] {
			testkit.Must(t, os.Remove(filepath.Join(dir, p.Name())))
		}
		o.Keys = backup.Keys{now}
		n.Put("key", "last")
		n.sendRest(dir, o)
	})
}

func TestTargetOfAnotherClusterIsRejected(t *testing.T) {
	dir := t.TempDir()
	at := backuptest.DirTarget(t, dir)
	s := testShipper(at, "")
	testkit.Must(t, s.confirmClaim(context.Background()))
	testkit.Must(t, s.confirmClaim(context.Background()))
	s.cluster, s.archive.Cluster = "another", "another"
	if err := s.confirmClaim(context.Background()); err == nil || !strings.Contains(err.Error(), "needs its own prefix") {
		t.Errorf("%v, want a rejection", err)
	}
}

// Members that use the default addresses all have the same cluster ID.
func TestTargetOfAnotherHostIsRejected(t *testing.T) {
	at := backuptest.DirTarget(t, t.TempDir())
	s := testShipper(at, "")
	id := testkit.Value(s.owner(t.Context(), "one"))(t)
	testkit.Must(t, s.checkOwner(id, "one"))
	testkit.Must(t, s.checkOwner(id, "")) // The cluster has gained other members.
	if err := s.checkOwner(testkit.Value(s.owner(t.Context(), "other"))(t), "other"); err == nil || !strings.Contains(err.Error(), "another machine's cluster") {
		t.Errorf("%v, want a rejection", err)
	}
	for url, alone := range map[string]bool{"http://localhost:2380": true, "http://127.0.0.1:2380": true, "http://[::1]:2380": true, "https://10.0.0.1:2380": false} {
		one := []member.Member{{PeerURLs: []string{url}}}
		if name := hostIDOf(one); !alone && name != "" || hostIDOf(append(one, one...)) != "" {
			t.Errorf("%s: on machine %q", url, name)
		}
	}
}

func TestHeartbeatsKeepAnIdleBackupCurrent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		n := newDataDir(t).start(t)
		n.Put("key", "value")
		o := fastOptions()
		o.HeartbeatInterval = time.Millisecond
		n.send(dir, o)
		asked := time.Now()
		backuptest.Eventually(t, "the backup reaches further", func() bool {
			_, to := backuptest.History(t, dir).Range()
			return to.After(asked)
		})
		made, view := backuptest.Rebuild(t, backuptest.History(t, dir), backup.PointInTime{Time: asked})
		if backuptest.ValueOf(t, view, "key") != "value" || made.Revision != 2 {
			t.Errorf("%+v, key is %q", made, backuptest.ValueOf(t, view, "key"))
		}
	})
}

func TestReportedEndOfAnIdleBackupCanBeRestored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := newRealisticDataDir(t).start(t).backUp(dir, nil, Options{})
		w.write("value", 3*time.Second)
		for range 6 { // between two heartbeats, and across one
			advance(15 * time.Second)
			end := time.UnixMilli(int64(math.Round(1000 * gaugeOf(t, w.metrics.newest))))
			if got := restored(t, backuptest.History(t, dir), backup.PointInTime{Time: end}); got != "value 3" {
				t.Errorf("at %v, the key is %q", end, got)
			}
			if age := unixSeconds(time.Now()) - gaugeOf(t, w.metrics.last); age > 7 {
				t.Errorf("the backup seems to be %.0f seconds behind", age)
			}
		}
	})
}

// No point in time is missing after an outage, although the WAL would otherwise have been purged.
func TestSenderCatchesUpAfterATargetOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, dir := newDataDir(t), t.TempDir()
		h.SegmentBytes, h.KeepSegments = 4<<10, 1
		n := h.start(t)
		var sender atomic.Pointer[Sender]
		n.WAL.Reserve(1<<30, func() uint64 {
			if s := sender.Load(); s != nil {
				return s.Delivered()
			}
			return 0
		})
		w := n.backUp(dir, nil, fastOptions())
		sender.Store(w.sender)
		testkit.Must(t, os.Rename(dir, dir+"-away"))
		before := n.View().Keys.Revision()
		for range 500 {
			n.Put("key", "while the target was away")
		}
		n.Persist()
		testkit.Must(t, n.WAL.Purge(1))
		testkit.Must(t, os.Rename(dir+"-away", dir))
		n.AwaitSent(dir)
		w.stop()
		history := backuptest.History(t, dir)
		if len(history.Generations) != 1 {
			t.Errorf("%d generations: there is a gap", len(history.Generations))
		}
		if made, _ := backuptest.Rebuild(t, history, backup.PointInTime{Revision: before + 250}); made.Revision != before+250 {
			t.Errorf("revision %d, want %d", made.Revision, before+250)
		}
	})
}

func TestDownsamplingKeepsTheLastTimestamp(t *testing.T) {
	var all []backup.Timestamp
	for i := range 1000 {
		all = append(all, backup.Timestamp{Index: uint64(i)})
	}
	for _, most := range []int{1, 7, 999, 1000, 2000} {
		left := downsample(all, most)
		if len(left) != min(most, 1000) || left[len(left)-1].Index != 999 || most > 1 && left[0].Index > uint64(1000/most) {
			t.Errorf("%d: %d are left, from %d to %d", most, len(left), left[0].Index, left[len(left)-1].Index)
		}
	}
}

// A stale backup is logged as an error, and again an hour later. Apart from that, only the first
// failure is logged.
func TestStaleBackupIsLoggedAsAnError(t *testing.T) {
	var log testkit.Log
	s := &stream{destination: destination{log: slog.New(slog.NewTextHandler(&log, nil))}}
	for i := range 90 { // one failure per minute
		s.failures++
		s.logFailure(backuptest.Minute(i), errors.New("the disk is full"))
	}
	if warned, old := log.Count("level=WARN"), log.Count("level=ERROR"); warned != 1 || old != 2 {
		t.Errorf("%d warnings and %d errors:\n%s", warned, old, &log)
	}
}

func TestEachCauseOfAFailureIsLoggedOnce(t *testing.T) {
	var log testkit.Log
	s := &stream{destination: destination{log: slog.New(slog.NewTextHandler(&log, nil))}}
	taken := foreignTargetError{errors.New("the lasting cause")}
	for _, err := range []error{target.ErrNotFound, taken, target.ErrNotFound, taken} {
		s.failures++
		s.logFailure(backuptest.Minute(0), err)
	}
	if log.Count("level=WARN") != 2 || log.Count("the lasting cause") == 0 {
		t.Error(&log)
	}
}

// A target that stays unavailable is logged only once.
func TestBackoffIsNotLoggedAsRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log testkit.Log
		dir := filepath.Join(t.TempDir(), "absent")
		n := newDataDir(t).start(t)
		sender, err := New([]string{"file://" + dir}, fastOptions(), Dependencies{
			Replica: n.Replica, Log: n.WAL, Cluster: backuptest.ClusterID, Logger: slog.New(slog.NewTextHandler(&log, nil)),
		})
		testkit.Must(t, err)
		s := sender.streams[0]
		for i := range 3 { // Each iteration fails once and then backs off.
			s.retry = time.Time{}
			s.tick(t.Context(), false)
			s.retry = time.Now().Add(time.Hour)
			s.tick(t.Context(), false)
			if s.failures != i+1 {
				t.Errorf("after %d failures there are %d", i+1, s.failures)
			}
		}
		testkit.Must(t, os.Mkdir(dir, 0o700))
		s.retry = time.Time{}
		s.tick(t.Context(), false)
		defer s.endSession()
		if text := log.String(); strings.Count(text, "is stalled") != 1 || strings.Count(text, "has resumed") != 1 || s.failures != 0 {
			t.Errorf("%d failures:\n%s", s.failures, text)
		}
	})
}
