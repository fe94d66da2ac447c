package target

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"

	"kvd/internal/base/shell"
)

// bucket is a target in S3-compatible object storage. It uses minio-go only for individual
// requests, and implements uploads and downloads itself. DESIGN.md gives the reasons.
type bucket struct {
	client       *minio.Core
	keys         *provider // call keys.refresh before each request through client
	name, prefix string    // the prefix ends in a slash, or is empty
	partBytes    int64

	unconditional atomic.Bool // the server does not support If-None-Match
	served        atomic.Bool // the server has sent an object
}

// newBucket creates the client. All connections, including those for credentials, use the given
// transport or a clone of it. It reads no files, so a missing file only makes requests fail until
// the file appears.
func newBucket(u *url.URL, network *http.Transport) (*bucket, error) {
	query := u.Query()
	named := cmp.Or(query.Get("endpoint"), os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"))
	endpoint, err := parseEndpoint(cmp.Or(named, "https://s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}
	region := cmp.Or(query.Get("region"), os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"))
	b := &bucket{name: u.Host, partBytes: partBytes}
	if prefix := strings.Trim(u.Path, "/"); prefix != "" {
		b.prefix = prefix + "/"
	}
	trusting := &bundleTransport{network: network, bundle: os.Getenv("AWS_CA_BUNDLE")}
	b.keys = newProvider(query.Get("credentials"), stsEndpoint(endpoint, region), trusting, network)
	var transport http.RoundTripper = stallTransport{trusting}
	if hostIsReplaced(endpoint) {
		transport = awsTransport{next: transport, keys: b.keys.library, bucket: b.name, endpoint: endpoint, configured: named != ""}
	}
	lookup := map[string]minio.BucketLookupType{
		"": minio.BucketLookupAuto, "path": minio.BucketLookupPath, "virtual": minio.BucketLookupDNS,
	}
	b.client, err = minio.NewCore(endpoint.Host, &minio.Options{
		Creds: b.keys.library, Secure: endpoint.Scheme == "https", Transport: transport,
		Region: region, BucketLookup: lookup[query.Get("addressing")],
		MaxRetries: 3, // the sender does further retries, and logs them
	})
	if err != nil {
		return nil, err
	}
	return b, nil
}

// List implements Target.
func (b *bucket) List(ctx context.Context, folder string) ([]Object, error) {
	return collect(ctx, b, folder, "")
}

// Walk implements Target. After a failure, it resumes with the page that failed.
func (b *bucket) Walk(ctx context.Context, folder, after string, visit func(Object) error) error {
	prefix := b.prefix
	if folder != "" {
		prefix += strings.TrimSuffix(folder, "/") + "/"
	}
	var retries retrier
	serverFilters := true
	sorted := true // Otherwise the highest name does not tell where to resume.
	for highest := after; ; after = highest {
		options := minio.ListObjectsOptions{Prefix: prefix}
		if after != "" && serverFilters {
			options.StartAfter = prefix + after
		}
		began := time.Now()
		var stopped error
		err := b.list(ctx, options, func(o Object) bool {
			if o.Name > after {
				sorted = sorted && (o.Name > highest || strings.HasSuffix(o.Name, "/")) // a page has its folders last
				highest = max(highest, o.Name)
				stopped = visit(o)
				retries = retrier{}
				began = time.Now()
			}
			return stopped == nil
		})
		switch {
		case err == nil:
			return stopped
		case !sorted, !fromRequest(err):
			return b.explain(ctx, err)
		// Some stores reject start-after only beside a continuation token.
		case options.StartAfter != "" && (notImplemented(err) || errorResponse(err).StatusCode == http.StatusBadRequest):
			serverFilters = false
		default:
			if err := retries.backOff(ctx, began, b.explain(ctx, err)); err != nil {
				return err
			}
		}
	}
}

// list passes the objects of a listing to yield, until that returns false.
func (b *bucket) list(ctx context.Context, options minio.ListObjectsOptions, yield func(Object) bool) error {
	if err := b.keys.refresh(ctx); err != nil {
		return err
	}
	for o := range b.client.ListObjectsIter(ctx, b.name, options) {
		if o.Err != nil {
			return o.Err
		}
		if !yield(Object{Name: strings.TrimPrefix(o.Key, options.Prefix), Size: o.Size}) {
			return nil
		}
		if err := b.keys.refresh(ctx); err != nil { // the iterator may request the next page
			return err
		}
	}
	return ctx.Err() // minio-go silently truncates a listing when its context is canceled
}

// Remove implements Target.
func (b *bucket) Remove(ctx context.Context, name string) error {
	if err := b.keys.refresh(ctx); err != nil {
		return err
	}
	err := b.client.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{})
	if errorResponse(err).Code == "NoSuchKey" { // Google Cloud Storage reports a missing object; AWS does not
		return nil
	}
	return b.explain(ctx, err)
}

// explainObject is like explain, for a request that concerns one object.
func (b *bucket) explainObject(ctx context.Context, name string, err error) error {
	switch response := errorResponse(err); {
	case response.Code == "NoSuchKey":
		return fmt.Errorf("%s%s: %w", b.prefix, name, ErrNotFound)
	case response.Code == "InvalidObjectState":
		return fmt.Errorf("%s%s: %w; restore it from the archive "+
			"(\"aws s3api restore-object --bucket %s --key %s --restore-request Days=7\"), "+
			"and exclude the backup from the bucket's archiving lifecycle rules",
			b.prefix, name, ErrArchived, b.name, shell.Quote(b.prefix+name))
	}
	return b.explain(ctx, err)
}

// explain maps a minio-go error to this package's errors, and adds a remedy if an operator can fix
// the cause.
func (b *bucket) explain(ctx context.Context, err error) error {
	response := errorResponse(err)
	denials := []string{"AccessDenied", "InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "InvalidToken"}
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case response.Code == "NoSuchBucket":
		return fmt.Errorf("the bucket %s does not exist: %w", b.name, err)
	case response.Code == "NoSuchKey": // minio-go reports any 404 this way, even for a PUT
		return fmt.Errorf("%s returned 404 for the bucket %s; set endpoint to the address of an S3-compatible server, "+
			"and add addressing=virtual if the server identifies buckets by host name", b.client.EndpointURL(), b.name)
	case slices.Contains(denials, response.Code):
		b.keys.invalidate() // the next request reloads the credentials, which may have been rotated
		return fmt.Errorf("%w for the bucket %s: %w", ErrDenied, b.name, err)
	case slices.Contains([]string{"AuthorizationHeaderMalformed", "PermanentRedirect", "InvalidRegion"}, response.Code):
		return fmt.Errorf("%w; specify the bucket's region in the URL: region=%s", err, cmp.Or(response.Region, "REGION"))
	case b.throttles(response):
		return throttledError{unavailable(err)}
	case transient(err):
		return unavailable(err)
	}
	return err
}

// fromRequest reports whether a request to the bucket failed, rather than the source of its credentials.
func fromRequest(err error) bool {
	return errorResponse(err).StatusCode != 0 || errors.As(err, new(*url.Error))
}

// throttledError marks a response that asks for fewer requests.
type throttledError struct{ error }

func (e throttledError) Unwrap() error { return e.error }

// throttles reports whether a response asks for fewer requests. A plain 503 counts only after a
// successful download, because it is also the response of a proxy that has no server behind it.
func (b *bucket) throttles(response minio.ErrorResponse) bool {
	overloaded := response.StatusCode == http.StatusServiceUnavailable && b.served.Load()
	return overloaded || response.StatusCode == http.StatusTooManyRequests || strings.HasPrefix(response.Code, "SlowDown")
}

// transient reports whether the same request may succeed later without an operator.
func transient(err error) bool {
	if errors.As(err, new(*tls.CertificateVerificationError)) || errors.Is(err, errBundle) {
		return false
	}
	response := errorResponse(err)
	if response.StatusCode == 0 {
		return errors.As(err, new(*url.Error))
	}
	return transientStatus(response.StatusCode) || response.Code == "RequestTimeout"
}

// transientStatus reports whether an HTTP status calls for a retry.
func transientStatus(status int) bool {
	switch status {
	case http.StatusNotImplemented, http.StatusInsufficientStorage:
		return false
	case http.StatusRequestTimeout, http.StatusTooManyRequests:
		return true
	default:
		return status >= http.StatusInternalServerError
	}
}

// unavailable returns ErrUnavailable with the text of cause. It does not wrap cause, which may be
// io.ErrUnexpectedEOF: package backup would take that for a damaged object.
func unavailable(cause error) error {
	return fmt.Errorf("%w: %s", ErrUnavailable, cause.Error())
}

func notImplemented(err error) bool {
	response := errorResponse(err)
	return response.StatusCode == http.StatusNotImplemented || response.Code == "NotImplemented"
}

// errorResponse returns the server's error response in err, or the zero value if there is none.
func errorResponse(err error) minio.ErrorResponse {
	response, _ := errors.AsType[minio.ErrorResponse](err)
	return response
}
