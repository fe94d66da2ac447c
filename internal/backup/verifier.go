package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"kvd/internal/mvcc"
	"kvd/internal/sd"
	"kvd/internal/state"
)

const (
	// proofTimeout is how long it may take to restore a backup to prove it.
	proofTimeout = 6 * time.Hour
	// proofAge is how old the newest proof may be for old parts to be removed.
	proofAge = 48 * time.Hour
	// proofRetry is how long a proof that failed is waited for.
	proofRetry = time.Hour
)

// ErrVerifySkipped says that a backup could not be restored for a reason that has nothing to do with it.
var ErrVerifySkipped = errors.New("the backup was not restored")

// proofs restore the backup to show that it can be done.
type proofs struct {
	task[proven]
	from     time.Time // when the next may begin
	provenAt time.Time // the newest moment that was restored to prove it; zero: none
	broken   bool      // the last failed
	mendFrom time.Time // when the next snapshot may be sent because of that
}

// proven is what came of a proof.
type proven struct {
	moment time.Time // that was restored
	err    error
	broken bool // it could not be restored; else the error is why that was not tried, or not noted
}

// prove begins a proof if one is due, and takes notice of the end of one.
func (s *session) prove(ctx context.Context) {
	p, now := &s.proofs, time.Now()
	if end, ok := p.poll(); ok {
		p.from = now.Add(s.options.VerifyRetry)
		s.reportProof(end, now)
	}
	if s.options.Verify == nil || p.running() || s.uploads.newest.Size == 0 || s.faults.any() || !now.After(p.from) || !proofDue(now, p.provenAt) {
		return
	}
	p.start(ctx, func(ctx context.Context) proven {
		ctx, cancel := context.WithTimeout(ctx, proofTimeout)
		defer cancel()
		return s.proveOnce(ctx)
	})
}

func (s *session) reportProof(end proven, now time.Time) {
	p := &s.proofs
	switch {
	case end.err == nil:
		p.provenAt, p.broken = end.moment, false
		s.metrics.verified.Set(seconds(end.moment))
		s.metrics.broken.Set(0)
		s.log.Info("the backup was restored, and has the keys that the cluster had", sd.Message(sd.MessageBackupProven), slog.Time("moment", end.moment))
	case !end.broken:
		s.metrics.failures.Inc()
		s.log.Warn("the backup cannot be proven now; that is tried again, and nothing old is removed if the last proof is two days old", "error", end.err, "in", s.options.VerifyRetry)
	default:
		p.broken = true
		s.metrics.broken.Set(1)
		s.log.Error("the backup is NOT PROVEN: it could not be restored as the cluster was; nothing old is removed from it until it can. "+
			"Run 'kvd backup verify' on another host; if that fails, too, let the backup begin anew at another prefix, and keep this one", sd.Message(sd.MessageBackupBroken), slog.Any("error", end.err))
		s.mend(now)
	}
}

// mend lets a snapshot be sent after a failed proof: what is damaged before it is not needed for the
// newest moments any more. If that does not help, the next such snapshot is due as late as one that
// needs no reason.
func (s *session) mend(now time.Time) {
	if now.Before(s.proofs.mendFrom) {
		return
	}
	s.uploads.wanted, s.proofs.mendFrom = true, now.Add(s.options.SnapshotInterval)
	s.log.Info("another snapshot is sent for the backup, and proven, as the last proof failed")
}

// forgetProof takes notice that parts are gone: a proof was of those, and nothing is removed before the next.
func (s *session) forgetProof() {
	s.proofs.cancel()
	s.removals.cancel()
	s.proofs.provenAt = time.Time{}
	s.metrics.verified.Set(0)
}

// proofDue reports whether a backup has to be proven: each night, or when it was not for a day.
func proofDue(now, last time.Time) bool {
	age := now.Sub(last).Abs() // the clock may have been turned back
	return age >= 25*time.Hour || age >= 20*time.Hour && now.Hour() >= 1 && now.Hour() < 5
}

// proveOnce sends the hash that the cluster has, lets the backup be restored, and notes at the
// target that it could be. Of the session it uses only what does not change, and what was sent.
func (s *session) proveOnce(ctx context.Context) proven {
	view, hash, err := s.hashNow(ctx)
	if err != nil {
		return proven{err: fmt.Errorf("hash the keys: %w", err)}
	}
	for s.delivered.Load() < view.Applied {
		select {
		case <-time.After(s.options.TimestampInterval):
		case <-ctx.Done():
			return proven{err: ctx.Err()}
		}
	}
	said := Part{
		Generation: s.generation, Kind: hashPart, First: view.Applied, Last: view.Applied, Revision: hash.Revision,
		Time: millisecond(time.Now()),
	}
	if err := s.sendNote(ctx, said, view.Term, hash); err != nil {
		return proven{err: err}
	}
	if err := s.options.Verify(ctx, s.url); err != nil {
		return proven{err: err, broken: !errors.Is(err, ErrVerifySkipped)}
	}
	said.Kind = verificationPart
	return proven{moment: said.Time, err: s.sendNote(ctx, said, view.Term, hash)}
}

// hashNow returns the hash of the cluster's keys, and the moment at which they had it.
func (s *session) hashNow(ctx context.Context) (*state.View, KeysHash, error) {
	for {
		view := s.member.Replica.View()
		if err := s.member.Replica.Flush(ctx); err != nil { // only what is on disk has a hash
			return nil, KeysHash{}, err
		}
		hash, compacted, revision, err := view.Keys.HashKV(0)
		if errors.Is(err, mvcc.ErrViewTooOld) && ctx.Err() == nil {
			continue // a compaction was faster
		}
		return view, KeysHash{revision, compacted, hash}, err
	}
}

// sendNote sends a part that has nothing but its head.
func (s *session) sendNote(ctx context.Context, p Part, term uint64, hash KeysHash) error {
	encoder, err := newEncoder()
	if err != nil {
		return err
	}
	h := s.newHeader(p, term)
	h.Hash = &hash
	body, err := encodeLog(h, s.at.keys.first(), nil, encoder)
	if err == nil {
		err = s.at.Create(ctx, p.name(), bytes.NewReader(body), int64(len(body)))
	}
	if err != nil {
		return fmt.Errorf("send %s: %w", p, err)
	}
	return nil
}
