package ship

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"kvd/internal/backup"
	"kvd/internal/base/clock"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/systemd"
)

const (
	verifyTimeout = 6 * time.Hour
	// maxListingLag is how long a target may take to list a new object.
	maxListingLag = 10 * time.Minute
	// maxVerifiedAge limits pruning: expired objects are removed only while the last verification
	// is more recent than this.
	maxVerifiedAge = 48 * time.Hour
	// firstVerifyRetry is the delay after a verification that could not run. It doubles up to
	// Options.VerifyRetry.
	firstVerifyRetry = 30 * time.Second
	// maxPostponement is how long verification may keep being postponed. After that, each further
	// postponement is logged as an error.
	maxPostponement = 24 * time.Hour
)

// ErrVerifySkipped indicates that a verification could not run, for a reason unrelated to the
// backup's content.
var ErrVerifySkipped = errors.New("the verification was postponed")

// verifier restores the backup every night and compares the hash of its keys with the cluster's.
type verifier struct {
	destination
	task[verifyResult]
	next       time.Time // earliest start of the next verification
	verifiedAt time.Time // the newest verified point in time; zero if none
	broken     bool      // the last verification failed
	nextRepair time.Time // earliest time at which a failure may trigger another snapshot

	postponedSince time.Time     // since when verification has been unable to run; zero if the last one ran
	retryPause     time.Duration // current backoff while verification cannot run
}

type verifyResult struct {
	at     time.Time // the point in time that was restored
	err    error
	broken bool // the restore failed; if false, err says why it did not run or was not recorded
}

func (v *verifier) setVerified(at time.Time) {
	v.verifiedAt = at
	v.metrics.verified.Set(unixSeconds(at))
}

// allowsPruning reports whether the backup was verified recently enough for expired objects to be
// removed. It is always true if verification is disabled.
//
// The verification's age is measured at the given time, which is the end of the backup, instead of
// at the current time. Otherwise a target that is out of space could never be pruned, because it
// cannot store a new verification.
func (v *verifier) allowsPruning(reached time.Time) bool {
	return v.options.Verify == nil || !v.broken && !v.verifiedAt.IsZero() && reached.Sub(v.verifiedAt).Abs() < maxVerifiedAge
}

// startIfDue starts a verification between 01:00 and 05:00, or at any time once the last one is 25
// hours old. snapshot and delivered are the shipper's fields.
func (v *verifier) startIfDue(ctx context.Context, snapshot backup.Object, delivered *atomic.Uint64) {
	now := time.Now()
	age := now.Sub(v.verifiedAt).Abs() // the clock may have been set back
	due := age >= 25*time.Hour || age >= 20*time.Hour && now.Hour() >= 1 && now.Hour() < 5
	if v.options.Verify == nil || v.running() || !now.After(v.next) || !due {
		return
	}
	v.start(ctx, func(ctx context.Context) verifyResult {
		ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
		defer cancel()
		return v.verify(ctx, snapshot, delivered)
	})
}

// collect reports the result of a finished verification. It returns true if the session should
// upload a snapshot, which makes the backup independent of any earlier damage. It requests at most
// one such snapshot per SnapshotInterval.
func (v *verifier) collect() (wantSnapshot bool) {
	result, ended := v.poll()
	if !ended {
		return false
	}
	now := time.Now()
	if result.err != nil && !result.broken {
		v.postpone(now, result.err)
		return false
	}
	v.next = now.Add(v.options.VerifyRetry)
	v.postponedSince = time.Time{}
	v.retryPause = 0
	if result.err == nil {
		v.broken = false
		v.setVerified(result.at)
		v.metrics.broken.Set(0)
		v.log.Info("the backup was verified: a test restore has the same keys as the cluster",
			systemd.Message(systemd.MessageBackupVerified), slog.Time("moment", result.at))
		return false
	}
	v.broken = true
	v.metrics.broken.Set(1)
	v.log.Error("the backup is NOT VERIFIED: a test restore failed or differs from the cluster; "+
		"expired objects are kept until a verification succeeds. "+
		"Run 'kvd backup verify' on another host; if that also fails, start a new backup under another prefix and keep this one",
		systemd.Message(systemd.MessageBackupBroken), slog.Any("error", result.err))
	if now.Before(v.nextRepair) {
		return false
	}
	v.nextRepair = now.Add(v.options.SnapshotInterval)
	v.log.Info("uploading and verifying a new backup snapshot, because the last verification failed")
	return true
}

// postpone schedules the retry of a verification that could not run. The previous verdict on the backup stands.
func (v *verifier) postpone(now time.Time, cause error) {
	if v.postponedSince.IsZero() {
		v.postponedSince = now
	}
	v.retryPause = min(max(2*v.retryPause, firstVerifyRetry), v.options.VerifyRetry)
	v.next = now.Add(v.retryPause)
	v.metrics.failures.Inc()
	overdue := !v.verifiedAt.IsZero() && now.Sub(v.verifiedAt) >= maxVerifiedAge
	if overdue || now.Sub(v.postponedSince) >= maxPostponement {
		v.log.Error("the backup cannot be verified now and verification is overdue, so expired backups are not removed; "+
			"fix the cause, or set backup-verify = false and run 'kvd backup verify' on another host", "error", cause, "in", v.retryPause)
		return
	}
	v.log.Warn("the backup cannot be verified now, which does not mean that it is damaged; kvd will retry, "+
		"and removes expired backups only within two days of a verification", "error", cause, "in", v.retryPause)
}

// verify uploads the hash of the cluster's keys, runs a test restore, and records a success at the
// target.
func (d *destination) verify(ctx context.Context, snapshot backup.Object, delivered *atomic.Uint64) verifyResult {
	view, hash, err := d.hashNow(ctx)
	if err != nil {
		return verifyResult{err: fmt.Errorf("hash the keys: %w", err)}
	}
	for delivered.Load() < view.Applied {
		if err := clock.Sleep(ctx, d.options.TimestampInterval); err != nil {
			return verifyResult{err: err}
		}
	}
	obj := backup.Object{
		Generation: snapshot.Generation, Kind: backup.KindHash, First: view.Applied, Last: view.Applied, Revision: hash.Revision,
		Time: truncateTime(time.Now()),
	}
	if err := d.awaitListed(ctx, snapshot, obj.Last); err != nil {
		return verifyResult{err: err}
	}
	if err := d.sendHash(ctx, obj, view.Term, hash); err != nil {
		return verifyResult{err: err}
	}
	if err := d.options.Verify(ctx, d.url, obj.Name()); err != nil {
		return verifyResult{err: err, broken: !errors.Is(err, ErrVerifySkipped) && ctx.Err() == nil}
	}
	obj.Kind = backup.KindVerification
	return verifyResult{at: obj.Time, err: d.sendHash(ctx, obj, view.Term, hash)}
}

// awaitListed waits until the target lists a snapshot and the segments from there to index. A test restore
// would otherwise take a late listing for damage, or check an older snapshot.
func (d *destination) awaitListed(ctx context.Context, snapshot backup.Object, index uint64) error {
	for pause := time.Second; ; pause *= 2 {
		g := backup.Generation{Name: snapshot.Generation}
		if err := g.ListRecent(ctx, d.archive, 0); err != nil {
			return err
		}
		if indexOf(g.Snapshots, snapshot) >= 0 && g.Restores(index) {
			return nil
		}
		if pause > maxListingLag {
			return fmt.Errorf("the target does not list all objects from %s to entry %d", snapshot, index)
		}
		if err := clock.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}

// hashNow returns the current view and the hash of its keys.
func (d *destination) hashNow(ctx context.Context) (*state.View, backup.KeysHash, error) {
	for {
		view := d.member.Replica.View()
		if err := d.member.Replica.Flush(ctx); err != nil { // only data on disk can be hashed
			return nil, backup.KeysHash{}, err
		}
		hash, compacted, revision, err := view.Keys.HashKV(0)
		if errors.Is(err, mvcc.ErrViewTooOld) && ctx.Err() == nil {
			continue // a compaction invalidated the view
		}
		return view, backup.KeysHash{Revision: revision, Compacted: compacted, Hash: hash}, err
	}
}

// sendHash uploads an object that has the hash in its header and no content.
func (d *destination) sendHash(ctx context.Context, obj backup.Object, term uint64, hash backup.KeysHash) error {
	h := d.newHeader(obj, term)
	h.Hash = &hash
	body, err := backup.EncodeSegment(h, d.archive.Keys.First(), nil, d.newEncoder())
	if err == nil {
		err = d.create(ctx, obj.Name(), body)
	}
	if err != nil {
		return fmt.Errorf("send %s: %w", obj, err)
	}
	return nil
}
