package backup

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"github.com/klauspost/compress/zstd"

	"kvd/internal/backup/target"
	"kvd/internal/wal"
)

// session is a generation that this member goes on with, for as long as it leads. The stream's
// goroutine owns it; a task uses only what does not change.
type session struct {
	*stream
	generation string
	term       uint64 // of this leader
	tail       *wal.Tail
	encoder    *zstd.Encoder

	outbox
	merges   merges
	uploads  uploads
	audits   audits
	proofs   proofs
	removals removals
}

// errNotLeading says that another member has taken over meanwhile.
var errNotLeading = errors.New("this member does not lead any more")

// begin goes on where the newest generation ends, or begins another.
func (s *stream) begin(ctx context.Context, term uint64) (*session, error) {
	if len(s.at.keys) == 0 {
		keys, err := ReadKeys(s.options.KeyFile)
		if err != nil {
			return nil, err
		}
		s.at.keys = keys
	}
	if err := s.claim(ctx); err != nil {
		return nil, err
	}
	all, err := generationsAt(ctx, s.at)
	if err != nil {
		return nil, err
	}
	encoder, err := newEncoder()
	if err != nil {
		return nil, err
	}
	next := &session{stream: s, term: term, encoder: encoder}
	if err := next.open(ctx, all); err != nil {
		return nil, errors.Join(err, next.close())
	}
	s.restartReason = ""
	return next, nil
}

// open finds the session's generation, given those at the target.
func (s *session) open(ctx context.Context, all []Generation) (err error) {
	if len(all) == 0 {
		s.metrics.last.Set(0)
		if err := s.checkWiped(ctx); err != nil {
			return err
		}
	} else {
		reason := s.restartReason
		if reason == "" {
			if reason, err = s.resume(ctx, &all[0]); err != nil {
				return err
			}
		}
		if reason == "" {
			s.log.Info("this member sends the backup, and goes on with it", "generation", s.generation, "behind", s.sent)
			return nil
		}
		s.log.Warn("the backup begins anew with a snapshot", "reason", reason)
	}
	s.generation = nextGeneration(all)
	if err := s.beginUpload(ctx); err != nil {
		return err
	}
	s.beginAudits(nil)
	s.metrics.verified.Set(0)
	s.log.Info("this member sends the backup, from a snapshot on", "generation", s.generation, "behind", s.sent)
	return nil
}

// firstPart is how long after it has claimed a target a leader has sent something there.
const firstPart = 10 * time.Second

// checkWiped raises a fault if a target without any generation has had one. Where all is gone, a
// process that has never seen it cannot tell it from a new one.
func (s *session) checkWiped(ctx context.Context) error {
	id, err := identityAt(ctx, s.at)
	if err != nil && !errors.Is(err, target.ErrArchived) {
		return err
	}
	tried := time.Now() // since when this member may have claimed it
	if s.failures > 0 {
		tried = s.failingSince
	}
	if s.hadSnapshot || tried.Sub(id.Created) > firstPart {
		s.raiseLoss(&fault{kind: wiped, what: "all generations are gone"})
	}
	return nil
}

// nextGeneration returns a name behind those of all generations, which have the newest first.
func nextGeneration(all []Generation) string {
	number := 1
	if len(all) > 0 {
		number = all[0].number + 1
	}
	return generationName(number, rand.Uint32()) //nolint:gosec // it tells names apart, and is no secret
}

func newEncoder() (*zstd.Encoder, error) {
	return zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithLowerEncoderMem(true))
}

// newHeader returns what the heads of all parts have.
func (s *stream) newHeader(p Part, term uint64) header {
	return header{Cluster: s.at.cluster, Name: p.name(), Term: term, Run: s.options.Run}
}

// maintain starts the work that is due beside the log, and takes the results of what has ended.
// It returns false if the session cannot go on.
func (s *session) maintain(ctx context.Context) bool {
	if !s.snapshots(ctx) {
		return false
	}
	if s.restartReason = s.audit(ctx); s.restartReason != "" {
		return false
	}
	s.removeOld(ctx)
	s.prove(ctx)
	return true
}

// close gives up what is under way, and lets go of the log.
func (s *session) close() error {
	s.proofs.cancel()
	s.removals.cancel()
	s.audits.cancel()
	s.merges.cancel()
	s.uploads.cancel()
	err := s.encoder.Close()
	if s.tail != nil {
		err = errors.Join(err, s.tail.Close())
	}
	return err
}
