package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/klauspost/compress/zstd"

	"kvd/internal/auth"
	"kvd/internal/mvcc"
	"kvd/internal/store"
)

// slowestUpload is the rate below which a snapshot is given up, in bytes a second of the
// database: while it is sent the database cannot use its free pages again.
const slowestUpload = 256 << 10

// packSpeedup is how much faster a database is read to lay it out than to send it: nothing is
// compressed or written then.
const packSpeedup = 4

// maxTimeoutDoublings is how often the time that a snapshot may take is doubled for a slow line.
const maxTimeoutDoublings = 4

// uploads send snapshots.
type uploads struct {
	task[uploaded]
	newest   Part      // at the target; its size is 0 if there is none
	logBytes int64     // of the log parts behind it
	wanted   bool      // another is due, as what is there does not lead to the present
	from     time.Time // when the next may begin, after one that failed
	overdue  int       // that were given up for their time
}

// uploaded is what came of an upload.
type uploaded struct {
	part    Part
	err     error
	overdue bool
}

// snapshots begins to send a snapshot if one is due, and takes notice of the end of one. The log goes
// on meanwhile. It returns false if the target has become another cluster's.
func (s *session) snapshots(ctx context.Context) bool {
	u := &s.uploads
	end, ended := u.poll()
	err := end.err
	switch now := time.Now(); {
	case errors.Is(err, errForeignTarget):
		return false
	case end.overdue:
		u.overdue = min(u.overdue+1, maxTimeoutDoublings)
	case ended && err == nil:
		s.snapshotSent(end.part)
	case !ended && !u.running() && now.After(u.from) && s.snapshotDue(now):
		err = s.beginUpload(ctx)
	}
	if err != nil && ctx.Err() == nil {
		s.metrics.failures.Inc()
		u.from = time.Now().Add(maxBackoff)
		s.log.Warn("no snapshot for the backup; it is tried again", "error", err, "in", maxBackoff)
	}
	return true
}

// snapshotSent takes notice of a snapshot that was sent.
func (s *session) snapshotSent(p Part) {
	u := &s.uploads
	if u.wanted { // whether it has helped need not wait
		s.audits.from, s.proofs.from = time.Time{}, time.Time{}
	}
	u.newest, u.logBytes, u.wanted, s.hadSnapshot = p, 0, false, true
	s.metrics.snapshot.Add(float64(p.Size))
	s.log.Info("sent a snapshot for the backup", "bytes", p.Size)
}

// snapshotDue reports whether the generation needs another snapshot: for a restore that has little
// to apply, and one a day, as both retention and rules of buckets remove what is old.
func (s *session) snapshotDue(now time.Time) bool {
	u := &s.uploads
	return u.newest.Size == 0 || u.wanted || u.logBytes >= max(u.newest.Size, s.options.SnapshotBytes) ||
		now.Sub(u.newest.Time).Abs() >= s.options.SnapshotInterval // the clock may have been turned back
}

// beginUpload sends a snapshot of the database as it is. A session that has sent nothing yet
// goes on behind it.
func (s *session) beginUpload(ctx context.Context) error {
	asking, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()
	image, err := s.member.Replica.Copy(asking)
	if err != nil {
		return fmt.Errorf("open a snapshot: %w", err)
	}
	p, h, err := s.describe(image, stateOptions{MinLeaseTTL: s.options.MinLeaseTTL, MaxLearners: s.options.MaxLearners})
	if err == nil && s.tail == nil {
		err = s.follow(p, h, s.member.Replica.View())
	}
	if err != nil {
		return errors.Join(fmt.Errorf("begin a snapshot: %w", err), image.Close())
	}
	limit := (10*time.Minute + time.Duration(image.Size()/slowestUpload)*time.Second) << s.uploads.overdue
	s.uploads.start(ctx, func(ctx context.Context) uploaded {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		err := s.claim(ctx) // again, as the bucket may remove what is old
		if err == nil {
			p.Size, err = send(ctx, s.at, p, h, image, s.options.SnapshotRate)
		}
		if err = errors.Join(err, image.Close()); err != nil {
			return uploaded{err: fmt.Errorf("send %s: %w", p, err), overdue: ctx.Err() != nil}
		}
		return uploaded{part: p}
	})
	return nil
}

// describe returns the part that an image becomes, and its head.
func (s *session) describe(image *store.Copy, settings stateOptions) (p Part, h header, err error) {
	defer store.Catch(&err)
	at := image.Stamp()
	p = Part{
		Generation: s.generation, Kind: snapshotPart, First: at.Index, Last: at.Index,
		Revision: mvcc.LastRevision(image), Time: millisecond(time.Now()),
	}
	h = s.newHeader(p, at.Term)
	h.StateOptions = &settings
	return p, h, nil
}

// send writes a snapshot to the target, and returns its size there.
func send(ctx context.Context, at archive, p Part, h header, image *store.Copy, rate int64) (int64, error) {
	packed, err := pack(ctx, image, rate)
	if err != nil {
		return 0, err
	}
	h.Bytes = packed.Size()
	out, in := io.Pipe()
	written := make(chan error, 1)
	go func() {
		err := compress(ctx, in, h, at.keys.first(), packed, rate)
		in.CloseWithError(err)
		written <- err
	}()
	size := &countingReader{from: out, report: func(int64) {}}
	err = at.Create(ctx, p.name(), size, -1)
	out.CloseWithError(errors.Join(err, io.ErrClosedPipe))
	if broken := <-written; err == nil && broken != nil {
		err = broken
	}
	return size.n, err
}

// pack lays out the rows of an image without the keys that sign tokens. The file itself would have
// them, and its free pages the earlier ones.
func pack(ctx context.Context, image *store.Copy, rate int64) (*store.Packed, error) {
	return image.Pack(auth.IsTokenKeyRow, &rateLimitedWriter{ctx: ctx, to: io.Discard, rate: rate * packSpeedup, begun: time.Now()})
}

// compress writes the part of an image.
func compress(ctx context.Context, to io.Writer, h header, key *Key, image io.WriterTo, rate int64) error {
	encoder, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithLowerEncoderMem(true), zstd.WithEncoderLevel(zstd.SpeedFastest))
	if err != nil {
		return err
	}
	w, err := newPartWriter(to, h, key, encoder)
	if err != nil {
		return err
	}
	if _, err := image.WriteTo(&rateLimitedWriter{ctx: ctx, to: w, rate: rate, begun: time.Now()}); err != nil {
		return err
	}
	return w.close()
}

// rateLimitedWriter passes on no more than so many bytes a second: a snapshot must not keep a member from
// its work.
type rateLimitedWriter struct {
	ctx   context.Context
	to    io.Writer
	rate  int64
	begun time.Time
	n     int64
}

func (p *rateLimitedWriter) Write(b []byte) (int, error) {
	n, err := p.to.Write(b)
	p.n += int64(n)
	if err != nil {
		return n, err
	}
	ahead := time.Duration(float64(p.n)/float64(p.rate)*float64(time.Second)) - time.Since(p.begun)
	if ahead < 10*time.Millisecond {
		return n, p.ctx.Err()
	}
	select {
	case <-time.After(ahead):
		return n, nil
	case <-p.ctx.Done():
		return n, p.ctx.Err()
	}
}
