package target

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"time"

	"github.com/minio/minio-go/v7"

	"kvd/internal/base/clock"
)

const (
	// maxFailures is the number of consecutive failures without progress at which a read gives up.
	maxFailures = 4
	// throttleTimeout is how long a read continues without progress while the server throttles it.
	throttleTimeout = 5 * time.Minute
)

// retrier decides whether a download or a listing continues after a failure. Its owner resets it to the
// zero value whenever it makes progress.
type retrier struct {
	failures  int
	since     time.Time // when the first failed attempt began
	throttled bool
	denied    bool
	reported  bool
}

// backOff waits before the next attempt, or returns failure if there is to be none. began is the start of
// the attempt that failed.
func (r *retrier) backOff(ctx context.Context, began time.Time, failure error) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(failure, ErrDenied) && !r.denied:
		r.denied = true
		return nil // The next attempt reloads the credentials, which may have been renewed.
	case !errors.Is(failure, ErrUnavailable):
		return failure
	}
	r.failures++
	if r.failures == 1 {
		r.since = began
	}
	r.throttled = r.throttled || errors.As(failure, new(throttledError))
	exhausted := r.failures >= maxFailures || time.Since(r.since) >= responseTimeout
	if r.throttled {
		exhausted = time.Since(r.since) >= throttleTimeout
	}
	if exhausted {
		return failure
	}
	if !r.reported && time.Since(r.since) >= notableDelay {
		r.reported = true
		reportDelay(ctx, failure)
	}
	return clock.Sleep(ctx, time.Duration(min(r.failures-1, 5))*time.Second)
}

// Open implements Target.
func (b *bucket) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	d := &download{ctx: ctx, bucket: b, name: name, end: math.MaxInt64}
	if err := d.connect(); err != nil {
		return nil, err
	}
	return d, nil
}

// download reads an object. If a response is interrupted, it resumes with a range request.
type download struct {
	ctx    context.Context
	bucket *bucket
	name   string

	body        io.ReadCloser // nil between responses
	etag        string        // ETag of the first response, which later responses must match
	offset, end int64         // offset <= end; end is math.MaxInt64 until the size is known
	sized       bool          // the server has sent the object's size
	retries     retrier
	rejection   minio.ErrorResponse // of the last request; zero unless the server has rejected it
	err         error               // returned by all further reads
}

// Read implements io.Reader.
func (d *download) Read(b []byte) (n int, err error) {
	for n == 0 && len(b) > 0 && d.err == nil {
		switch {
		case d.offset == d.end:
			d.err = io.EOF
		case d.body == nil:
			d.err = d.connect()
		default:
			n, d.err = d.receive(b[:min(int64(len(b)), d.end-d.offset)])
		}
	}
	return n, d.err
}

// Close implements io.Closer.
func (d *download) Close() error {
	d.disconnect()
	d.err = http.ErrBodyReadAfterClose
	return nil
}

func (d *download) disconnect() {
	if d.body != nil {
		d.body.Close()
		d.body = nil
	}
}

// receive reads from the current response. If the response is interrupted, receive disconnects and
// backs off, and returns an error only if the download should give up.
func (d *download) receive(b []byte) (int, error) {
	began := time.Now()
	n, err := d.body.Read(b)
	d.offset += int64(n)
	if n > 0 {
		d.retries = retrier{}
	}
	if err == nil || d.offset == d.end {
		return n, nil
	}
	if errors.Is(err, io.EOF) && !d.sized {
		return n, io.EOF
	}
	d.disconnect()
	err = fmt.Errorf("the download of %s%s was interrupted after %d bytes: %w", d.bucket.prefix, d.name, d.offset, err)
	return n, d.retries.backOff(d.ctx, began, unavailable(err))
}

// connect opens a response that starts at d.offset, retrying transient failures.
func (d *download) connect() error {
	for {
		began := time.Now()
		err := d.request()
		if err == nil {
			return nil
		}
		final := d.retries.backOff(d.ctx, began, err)
		// MinIO's response for a damaged object looks like throttling, which would be retried for minutes.
		isLasting := final != nil || d.retries.failures >= maxFailures && d.rejection.Code == "SlowDownRead"
		if isLasting && d.mayConcernObject() && d.bucket.servesIdentity(d.ctx) {
			// The whole target may just have recovered.
			err = d.request()
			if d.mayConcernObject() {
				return fmt.Errorf("%w (%s: %s)", ErrUnreadable, d.rejection.Code, d.rejection.Message)
			}
			if err == nil {
				return nil
			}
		}
		if final != nil {
			return final
		}
	}
}

// mayConcernObject reports whether the last request was rejected in a way that a fault of this one object can cause.
func (d *download) mayConcernObject() bool {
	return d.rejection.Code == "SlowDownRead" || d.rejection.Code == "InternalError"
}

func (b *bucket) servesIdentity(ctx context.Context) bool {
	d := &download{ctx: ctx, bucket: b, name: IdentityName, end: math.MaxInt64}
	defer d.disconnect()
	return d.request() == nil
}

// request makes one GET request. It sends no HEAD first, because the error response to a HEAD has
// no body that gives the cause.
func (d *download) request() error {
	d.rejection = minio.ErrorResponse{}
	if err := d.bucket.keys.refresh(d.ctx); err != nil {
		return err
	}
	var o minio.GetObjectOptions
	ranged := d.offset > 0 || d.sized
	if d.sized {
		o.Set("Range", fmt.Sprintf("bytes=%d-%d", d.offset, d.end-1))
	} else if ranged {
		o.Set("Range", fmt.Sprintf("bytes=%d-", d.offset))
	}
	body, info, header, err := d.bucket.client.GetObject(d.ctx, d.bucket.name, d.bucket.prefix+d.name, o)
	if ranged && !d.sized && errorResponse(err).StatusCode == http.StatusRequestedRangeNotSatisfiable {
		d.end = d.offset // the object ends at this offset
		return nil
	}
	if err != nil {
		d.rejection = errorResponse(err)
		return d.bucket.explainObject(d.ctx, d.name, err)
	}
	d.body = body
	d.bucket.served.Store(true)
	if err := d.accept(info, header.Get("Content-Range")); err != nil {
		d.disconnect()
		return err
	}
	return nil
}

// accept validates a response and skips the bytes that have already been read, because some servers
// and proxies ignore range requests.
func (d *download) accept(info minio.ObjectInfo, contentRange string) error {
	if d.offset > 0 && info.ETag != d.etag {
		return fmt.Errorf("%s%s was replaced during the download", d.bucket.prefix, d.name)
	}
	d.etag = info.ETag
	first, size := int64(0), info.Size
	if contentRange != "" {
		if _, err := fmt.Sscanf(contentRange, "bytes %d-%d/%d", &first, new(int64), &size); err != nil || first < 0 || first > d.offset {
			return unavailable(fmt.Errorf("requested %s%s from byte %d, but the server sent %q",
				d.bucket.prefix, d.name, d.offset, contentRange))
		}
	}
	if !d.sized && size >= d.offset {
		d.end = size
		d.sized = true
	}
	if _, err := io.CopyN(io.Discard, d.body, d.offset-first); err != nil {
		return unavailable(err)
	}
	return nil
}
