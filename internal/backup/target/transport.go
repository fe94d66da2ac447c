package target

import (
	"bytes"
	"context"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"

	"kvd/internal/base/pemfile"
)

const (
	// responseTimeout is how long a server may take to accept more of a request or to start its
	// response.
	responseTimeout = time.Minute
	// assemblyTimeout replaces responseTimeout for a POST, because a server may copy all parts of
	// an upload before it responds.
	assemblyTimeout = 5 * time.Minute
	// stallTimeout is how long a response that has started may deliver no data.
	stallTimeout = 20 * time.Second

	// Up to bufferedBytes of a request may appear to be sent while they are still queued in sockets
	// and proxies. The timeout is extended by the time needed to send those bytes at slowestRate
	// bytes per second.
	bufferedBytes = 8 << 20
	slowestRate   = 32 << 10

	// maxResponseBytes limits any response other than an object's content. One page of a listing is
	// about 300 kB.
	maxResponseBytes = 16 << 20
)

var (
	errStalled = errors.New("the connection stalled")
	errBundle  = errors.New("AWS_CA_BUNDLE")
)

// newNetwork returns the base HTTP transport, which sets no time limit on requests.
func newNetwork() (*http.Transport, error) {
	t, err := minio.DefaultTransport(true)
	if err != nil {
		return nil, err
	}
	t.ResponseHeaderTimeout = 0 // it would include the time that a slow connection needs to drain its buffers
	return t, nil
}

// bundleTransport trusts the CA certificates in a file instead of the system's. It loads the file
// when a request first needs it, and retries on each request until that succeeds.
type bundleTransport struct {
	network *http.Transport
	bundle  string // may be empty

	mu       sync.Mutex
	trusting *http.Transport
}

// RoundTrip implements http.RoundTripper.
func (t *bundleTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if t.bundle == "" || r.URL.Scheme != "https" {
		return t.network.RoundTrip(r)
	}
	next, err := t.load()
	if err != nil {
		return nil, err
	}
	return next.RoundTrip(r)
}

func (t *bundleTransport) load() (*http.Transport, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.trusting != nil {
		return t.trusting, nil
	}
	roots, err := pemfile.ReadRoots(t.bundle)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errBundle, err)
	}
	t.trusting = t.network.Clone()
	t.trusting.TLSClientConfig.RootCAs = roots
	return t.trusting, nil
}

// stallTransport cancels requests that make no progress, without limiting their total duration.
// Unless a response holds an object's content, stallTransport reads the whole response before
// returning it. An interrupted response then fails the request, which minio-go retries.
type stallTransport struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (t stallTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	ctx, cancel := context.WithCancelCause(r.Context())
	r = r.WithContext(ctx)
	timeout := responseTimeout
	if r.Method == http.MethodPost {
		timeout = assemblyTimeout
	}
	stall := func() { cancel(errStalled) }
	waiting := time.AfterFunc(timeout, stall)
	defer waiting.Stop()
	if r.Body != nil && r.Body != http.NoBody {
		sending := &requestBody{from: r.Body, timer: waiting, timeout: timeout}
		defer sending.Close() //nolint:errcheck // it cannot fail
		r.Body = sending
	}
	response, err := t.next.RoundTrip(r)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	waiting.Stop()
	body := &responseBody{from: response.Body, timer: time.AfterFunc(stallTimeout, stall), cancel: cancel, timeout: stallTimeout}
	body.timer.Stop()
	if r.Method == http.MethodPost {
		body.timeout = timeout
	}
	if r.Method == http.MethodGet && r.URL.RawQuery == "" && response.StatusCode < http.StatusMultipleChoices {
		response.Body = body
		return response, nil
	}
	defer body.Close() //nolint:errcheck // the body was only read
	whole, err := io.ReadAll(http.MaxBytesReader(nil, body, maxResponseBytes))
	if err == nil && response.StatusCode == http.StatusOK && r.URL.Query().Has("list-type") {
		err = checkListing(whole)
	}
	if err != nil {
		return nil, err
	}
	response.Body = io.NopCloser(bytes.NewReader(whole))
	return response, nil
}

// checkListing returns an error unless a response is a page of a listing. S3 can send an error with status 200, and
// minio-go would take that for an empty last page.
func checkListing(body []byte) error {
	var root struct{ XMLName xml.Name }
	if xml.Unmarshal(body, &root) != nil || !strings.HasPrefix(root.XMLName.Local, "List") { // The rest of the name varies.
		return fmt.Errorf("the response is not a listing: %.200q", body)
	}
	return nil
}

// requestBody resets the stall timer on every read. After Close it no longer reads its source. If
// the server responds early, net/http may keep reading the body while the next attempt is already
// using the same source.
type requestBody struct {
	timer   *time.Timer
	timeout time.Duration

	mu   sync.Mutex
	from io.ReadCloser // in memory; nil once closed
	sent int64
}

// Read implements io.Reader.
func (b *requestBody) Read(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.from == nil {
		return 0, http.ErrBodyReadAfterClose
	}
	n, err := b.from.Read(p)
	b.sent += int64(n)
	b.timer.Reset(b.timeout + time.Duration(min(b.sent, bufferedBytes)/slowestRate)*time.Second)
	return n, err
}

// Close implements io.Closer.
func (b *requestBody) Close() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.from != nil {
		b.from.Close()
		b.from = nil
	}
	return nil
}

// responseBody runs the stall timer only during a read, so that a slow consumer does not count as a
// stall.
type responseBody struct {
	from    io.ReadCloser
	timer   *time.Timer
	timeout time.Duration
	cancel  context.CancelCauseFunc
}

// Read implements io.Reader.
func (b *responseBody) Read(p []byte) (int, error) {
	b.timer.Reset(b.timeout)
	defer b.timer.Stop()
	return b.from.Read(p)
}

// Close implements io.Closer.
func (b *responseBody) Close() error {
	defer b.cancel(nil)
	return b.from.Close()
}
