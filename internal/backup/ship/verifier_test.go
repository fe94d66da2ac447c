package ship

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/target"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

func TestLeaderVerifiesTheBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newDataDir(t).start(t)
		for i := range 20 {
			n.Put("key", strings.Repeat("x", i))
		}
		o := fastOptions()
		o.Verify = backuptest.VerifyInProcess(t)
		stop := n.send(dir, o)
		backuptest.Eventually(t, "the backup is verified", func() bool { return len(backuptest.History(t, dir).Generations[0].Verifications) == 1 })
		n.Put("key", "later")
		stop()
		made := testkit.Value(restore.Verify(t.Context(), backuptest.History(t, dir), t.TempDir(), nil))(t)
		if made.KeysHash.Revision != 21 || made.Rest == 0 {
			t.Errorf("%+v, want revision 21 and an object behind it", made)
		}
	})
}

// Pruning stops while verification fails, and resumes after the next successful verification.
func TestBrokenBackupIsNotPruned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		at := backuptest.DirTarget(t, dir)
		testkit.Must(t, testShipper(at, "").confirmClaim(t.Context()))
		writeDailySnapshots(t, at, 6)
		var tried atomic.Int64
		var whole atomic.Bool
		o := fastOptions()
		o.Retention, o.RemovalInterval, o.VerifyRetry = Retention{All: 1, Daily: 3}, time.Millisecond, time.Millisecond
		o.Verify = func(context.Context, string, string) error {
			tried.Add(1)
			if whole.Load() {
				return nil
			}
			return errors.New("broken")
		}
		newDataDir(t).start(t).send(dir, o)
		old := func() int {
			all := backuptest.History(t, dir).Generations
			return len(all[len(all)-1].Snapshots)
		}
		backuptest.Eventually(t, "it was tried three times", func() bool { return tried.Load() >= 3 })
		if left := old(); left != 6 {
			t.Errorf("%d old snapshots are left, want all 6", left)
		}
		whole.Store(true)
		backuptest.Eventually(t, "the old snapshots go", func() bool { return old() == 3 })
	})
}

// The snapshot that follows a failed verification repairs the backup. The sender also marks the
// target as this cluster's again.
func TestSnapshotRepairsADamagedBackup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newDataDir(t).start(t)
		n.Put("key", "value")
		o := fastOptions()
		o.SnapshotBytes = 1 << 30 // Nothing else triggers a snapshot.
		tried, verify := 0, backuptest.VerifyInProcess(t)
		o.Verify = func(ctx context.Context, url, hash string) error {
			if tried++; tried == 1 {
				testkit.Must(t, os.Truncate(backuptest.ObjectPath(dir, backuptest.History(t, dir).Generations[0].Snapshots[0]), 700))
				testkit.Must(t, os.Remove(filepath.Join(dir, backup.IdentityName)))
			}
			err := verify(ctx, url, hash)
			if (err != nil) != (tried == 1) {
				t.Errorf("attempt %d: %v", tried, err)
			}
			return err
		}
		n.send(dir, o)
		backuptest.Eventually(t, "the backup is verified", func() bool { return len(backuptest.History(t, dir).Generations[0].Verifications) == 1 })
		if made := backuptest.CountSnapshots(dir); made != 2 {
			t.Errorf("%d snapshots, want 2", made)
		}
		if _, err := os.Stat(filepath.Join(dir, backup.IdentityName)); err != nil {
			t.Error(err)
		}
	})
}

// fullTarget is a target without space for the marker that is written when a verification starts.
type fullTarget struct {
	target.Target
	tried *atomic.Int64 // counts attempts to write the marker
}

func (f *fullTarget) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	if strings.Contains(name, string(backup.KindHash)) {
		f.tried.Add(1)
		return unix.ENOSPC
	}
	return f.Target.Create(ctx, name, content, size)
}

// If a skipped verification counted as a failure, it would trigger another snapshot and an alert.
func TestSkippedVerificationIsNotAFailure(t *testing.T) {
	for name, hostFull := range map[string]bool{"the target is full": false, "the host is full": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				var tried atomic.Int64
				wrap := func(at target.Target) target.Target { return &fullTarget{Target: at, tried: &tried} }
				if hostFull {
					wrap = nil
				}
				o := fastOptions()
				o.SnapshotBytes, o.VerifyRetry = 1<<30, time.Millisecond
				o.Verify = func(context.Context, string, string) error {
					tried.Add(1)
					return fmt.Errorf("%w: no room", ErrVerifySkipped)
				}
				stop := newDataDir(t).start(t).backUp(dir, wrap, o).stop
				backuptest.Eventually(t, "it was tried three times", func() bool { return tried.Load() >= 3 })
				stop()
				if made := backuptest.CountSnapshots(dir); made != 1 {
					t.Errorf("%d snapshots, want 1", made)
				}
			})
		})
	}
}

// Only the first of several failed verifications triggers a snapshot.
func TestRepeatedVerificationFailuresTriggerOneSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newDataDir(t).start(t)
		o := fastOptions()
		o.SnapshotBytes, o.VerifyRetry = 1<<30, time.Millisecond
		var tried atomic.Int64
		o.Verify = func(context.Context, string, string) error { tried.Add(1); return errors.New("broken") }
		n.send(dir, o)
		backuptest.Eventually(t, "another snapshot was sent", func() bool { return backuptest.CountSnapshots(dir) >= 2 })
		before := tried.Load()
		backuptest.Eventually(t, "it was tried six times more", func() bool { return tried.Load() >= before+6 })
		if made := backuptest.CountSnapshots(dir); made != 2 {
			t.Errorf("%d snapshots, want 2", made)
		}
	})
}

// The next leader reads the backup's state from the target, and does not verify it again.
func TestNextLeaderReadsTheBackupStateFromTheTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newDataDir(t).start(t)
		o := fastOptions()
		o.Verify = backuptest.VerifyInProcess(t)
		stop := n.send(dir, o)
		backuptest.Eventually(t, "the backup is verified", func() bool { return len(backuptest.History(t, dir).Generations[0].Verifications) == 1 })
		stop()
		verification := backuptest.History(t, dir).Generations[0].Verifications[0]

		o.Verify = func(context.Context, string, string) error { t.Error("it is verified again"); return nil }
		o.Interval = time.Hour // Send nothing that would set the same metrics.
		registry := n.backUp(dir, nil, o).sender.streams[0].member.Registry.(prometheus.Gatherer)
		value := func(name string) float64 {
			all := testkit.Value(registry.Gather())(t)
			for _, f := range all {
				if f.GetName() == name {
					return f.GetMetric()[0].GetGauge().GetValue()
				}
			}
			return -1
		}
		backuptest.Eventually(t, "the leader sends", func() bool { return value("kvd_backup_sending") == 1 })
		if got := value("kvd_backup_proven_timestamp_seconds"); got != unixSeconds(verification.Time) {
			t.Errorf("verified at %f, want %f", got, unixSeconds(verification.Time))
		}
		if got := value("kvd_backup_last_timestamp_seconds"); got < unixSeconds(verification.Time)-60 {
			t.Errorf("it has all until %f", got)
		}
	})
}

// After a day of postponements, the verifier logs an error.
func TestPostponedVerificationIsRetriedWithBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logs testkit.Log
		v := &verifier{destination: testShipper(nil, "").destination}
		v.log = logs.Logger()
		v.options.complete()
		attempt := func(err error) (pause time.Duration) {
			v.start(t.Context(), func(context.Context) verifyResult { return verifyResult{at: time.Now(), err: err} })
			synctest.Wait()
			if v.collect() || v.broken {
				t.Fatal("the backup counts as broken")
			}
			pause = time.Until(v.next)
			time.Sleep(pause)
			return pause
		}
		for _, seconds := range []time.Duration{30, 60, 120, 240, 480, 960, 1920, 3600, 3600} {
			if pause := attempt(ErrVerifySkipped); pause != seconds*time.Second {
				t.Errorf("retried after %v, want %v", pause, seconds*time.Second)
			}
		}
		if logs.Count("overdue") > 0 {
			t.Errorf("overdue within hours:\n%s", &logs)
		}
		time.Sleep(maxPostponement)
		attempt(ErrVerifySkipped)
		if logs.Count("ERROR", "overdue", "backup-verify = false") != 1 {
			t.Errorf("no error after a day:\n%s", &logs)
		}
		attempt(nil)
		if pause := attempt(ErrVerifySkipped); pause != firstVerifyRetry || logs.Count("overdue") != 1 {
			t.Errorf("a success does not reset the backoff: %v\n%s", pause, &logs)
		}
	})
}

func TestVerificationTimeoutIsNotDamage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newDataDir(t).start(t).backUp(t.TempDir(), nil, fastOptions())
		backuptest.Eventually(t, "there is a snapshot", func() bool { return backuptest.CountSnapshots(w.dir) > 0 })
		w.stop()
		v := &verifier{destination: w.sender.streams[0].destination}
		v.options.Verify = func(ctx context.Context, _, _ string) error {
			<-ctx.Done()
			return errors.New("signal: killed")
		}
		var delivered atomic.Uint64
		delivered.Store(w.View().Applied)
		v.startIfDue(t.Context(), backuptest.History(t, w.dir).Generations[0].Snapshots[0], &delivered)
		defer v.cancel()
		advance(time.Second)
		w.Stop() // The restore does not need the member, whose timers would take seconds to simulate.
		advance(verifyTimeout)
		if v.collect() || w.logs.Count("cannot be verified now", "signal: killed") != 1 || w.logs.Count("NOT VERIFIED") > 0 {
			t.Errorf("the timeout has not postponed the verification:\n%s", &w.logs)
		}
	})
}

func TestVerificationWaitsForALateListing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		late := &inexactListing{lag: 20 * time.Second}
		o := Options{Verify: func(ctx context.Context, _, name string) error {
			hash, _ := backup.ParseName(name)
			g := backup.Generation{Name: hash.Generation}
			if err := g.List(ctx, late); err != nil || !g.Restores(hash.Last) {
				t.Errorf("the listing does not lead to %s: %v", name, err)
			}
			return nil
		}}
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), late.before, o)
		w.write("value", time.Minute)
		if gaugeOf(t, w.metrics.verified) == 0 {
			t.Error("the backup was not verified")
		}
	})
}

func TestVerificationChecksTheNamedHash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		verify := backuptest.VerifyInProcess(t)
		w := newRealisticDataDir(t).start(t).backUp(t.TempDir(), nil, Options{Verify: verify})
		advance(20 * time.Second)
		w.stop()
		wrong := backuptest.History(t, w.dir).Generations[0].Hashes[0]
		wrong.Time = wrong.Time.Add(-time.Second) // so it is not the newest in a listing
		testkit.Must(t, w.sender.streams[0].sendHash(t.Context(), wrong, 1, backup.KeysHash{Hash: 1}))
		if err := verify(t.Context(), "file://"+w.dir, wrong.Name()); !errors.As(err, new(*restore.HashError)) {
			t.Errorf("%v, want a HashError", err)
		}
	})
}
