package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/klauspost/compress/zstd"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/clock"
	"kvd/internal/state/auth"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// slowestUpload is the rate, in database bytes per second, below which a snapshot upload times out.
// Uploads need a timeout because the database cannot reuse free pages while one is running.
const slowestUpload = 256 << 10

// packSpeedup is how much faster the database is read in the layout pass than in the upload pass.
// The layout pass neither compresses nor writes.
const packSpeedup = 4

// maxTimeoutDoublings limits how often the upload timeout is doubled for a slow connection.
const maxTimeoutDoublings = 4

// maxSnapshotPause is the longest delay after a failed upload or a repair. Each attempt may send the whole
// database, but new writes may be impossible to restore until one succeeds.
const maxSnapshotPause = 15 * time.Minute

// abandonAfter is how long a canceled upload may take to clean up.
const abandonAfter = time.Minute

// uploader uploads snapshots in the background, while the shipper continues to upload segments.
type uploader struct {
	destination
	task[uploadResult]
	wanted   bool          // a snapshot is due now, because the target cannot restore the current state
	next     time.Time     // earliest retry after a failure
	pause    time.Duration // the delay after the last failure
	timeouts int           // number of uploads that have timed out
}

type uploadResult struct {
	object   backup.Object
	err      error
	timedOut bool
}

// upload starts to upload a database image, and closes the image when it is done.
func (u *uploader) upload(ctx context.Context, obj backup.Object, h backup.Header, image *store.Copy) {
	limit := (10*time.Minute + time.Duration(image.Size()/slowestUpload)*time.Second) << u.timeouts
	u.start(ctx, func(ctx context.Context) uploadResult {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		err := abandonIfHung(ctx, func() error { return u.confirmClaim(ctx) })
		if err == nil {
			obj.Size, err = u.sendSnapshot(ctx, obj, h, image)
		}
		if err = errors.Join(err, image.Close()); err != nil {
			return uploadResult{err: fmt.Errorf("send %s: %w", obj, err), timedOut: ctx.Err() != nil}
		}
		return uploadResult{object: obj}
	})
}

// resetBackoff is called after an outage of the whole target, which explains the failed uploads.
func (u *uploader) resetBackoff() {
	if u.pause > maxBackoff {
		u.next = u.next.Add(maxBackoff - u.pause)
	}
	u.pause = 0
}

// abandonIfHung runs a request, and lets the caller release the database even if the target's file system hangs.
func abandonIfHung(ctx context.Context, request func() error) error {
	err, hung := target.AbandonIfHung(ctx, abandonAfter, request)
	return cmp.Or(hung, err)
}

// describeSnapshot returns the object and the header for a database image.
func (d *destination) describeSnapshot(
	generation string, image *store.Copy, settings backup.StateOptions,
) (obj backup.Object, h backup.Header, err error) {
	defer store.Catch(&err)
	at := image.ConsistentIndex()
	obj = backup.Object{
		Generation: generation, Kind: backup.KindSnapshot, First: at.Index, Last: at.Index,
		Revision: mvcc.LastRevision(image), Time: truncateTime(time.Now()),
	}
	h = d.newHeader(obj, at.Term)
	h.StateOptions = &settings
	return obj, h, nil
}

// sendSnapshot uploads a snapshot and returns its stored size. It repacks the rows without the
// token signing keys. Copying the file would leak the current keys, and earlier keys in its free
// pages.
func (d *destination) sendSnapshot(ctx context.Context, obj backup.Object, h backup.Header, image *store.Copy) (int64, error) {
	rate := d.options.SnapshotRate
	packed, err := image.Pack(auth.IsTokenKeyRow, &rateLimitedWriter{ctx: ctx, to: io.Discard, rate: rate * packSpeedup, begun: time.Now()})
	if err != nil {
		return 0, err
	}
	h.Bytes = packed.Size()
	out, in := io.Pipe()
	written := make(chan error, 1)
	go func() {
		err := d.compress(ctx, in, h, packed)
		in.CloseWithError(err)
		written <- err
	}()
	size := &backup.CountingReader{Context: ctx, From: out, Report: func(int64) {}}
	content := target.Stream{Reader: size, MaxSize: packed.Size(), BufferBytes: 2 * int64(d.options.SegmentBytes)}
	err = abandonIfHung(ctx, func() error { return d.archive.Create(ctx, obj.Name(), content, -1) })
	out.CloseWithError(errors.Join(err, io.ErrClosedPipe))
	if err := cmp.Or(err, <-written); err != nil {
		return 0, err
	}
	return size.N, nil
}

// compress writes a database image as a snapshot object.
func (d *destination) compress(ctx context.Context, to io.Writer, h backup.Header, image io.WriterTo) error {
	w, err := backup.NewObjectWriter(to, h, d.archive.Keys.First(), d.newEncoder(zstd.WithEncoderLevel(zstd.SpeedFastest)))
	if err != nil {
		return err
	}
	if _, err := image.WriteTo(&rateLimitedWriter{ctx: ctx, to: w, rate: d.options.SnapshotRate, begun: time.Now()}); err != nil {
		return err
	}
	return w.Close()
}

// rateLimitedWriter writes at most rate bytes per second, so that a snapshot does not slow the
// member down.
type rateLimitedWriter struct {
	ctx   context.Context
	to    io.Writer
	rate  int64
	begun time.Time
	n     int64
}

func (w *rateLimitedWriter) Write(b []byte) (int, error) {
	n, err := w.to.Write(b)
	w.n += int64(n)
	if err != nil {
		return n, err
	}
	ahead := time.Duration(float64(w.n)/float64(w.rate)*float64(time.Second)) - time.Since(w.begun)
	if ahead < 10*time.Millisecond {
		return n, w.ctx.Err()
	}
	return n, clock.Sleep(w.ctx, ahead)
}
