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

	"github.com/minio/minio-go/v7"
)

// bucket is a target in S3-compatible object storage. It uses minio-go only for individual
// requests, and implements uploads and downloads itself. DESIGN.md gives the reasons.
type bucket struct {
	client       *minio.Core
	keys         *provider // call keys.refresh before each request through client
	name, prefix string    // the prefix ends in a slash, or is empty
	partBytes    int64

	unconditional atomic.Bool // the server does not support If-None-Match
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
	return b.ListAfter(ctx, folder, "")
}

// ListAfter implements Target.
func (b *bucket) ListAfter(ctx context.Context, folder, after string) ([]Object, error) {
	o := minio.ListObjectsOptions{Prefix: b.prefix}
	if folder != "" {
		o.Prefix += strings.TrimSuffix(folder, "/") + "/"
	}
	if after != "" {
		o.StartAfter = o.Prefix + after
	}
	all, err := b.list(ctx, o)
	if after != "" && notImplemented(err) {
		all, err = b.list(ctx, minio.ListObjectsOptions{Prefix: o.Prefix})
	}
	if err != nil {
		return nil, b.explain(ctx, err)
	}
	return slices.DeleteFunc(all, func(o Object) bool { return o.Name <= after }), nil
}

func (b *bucket) list(ctx context.Context, options minio.ListObjectsOptions) (all []Object, err error) {
	if err := b.keys.refresh(ctx); err != nil {
		return nil, err
	}
	for o := range b.client.ListObjectsIter(ctx, b.name, options) {
		if o.Err != nil {
			return nil, o.Err
		}
		all = append(all, Object{Name: strings.TrimPrefix(o.Key, options.Prefix), Size: o.Size})
		if err := b.keys.refresh(ctx); err != nil { // the iterator may request the next page
			return nil, err
		}
	}
	return all, ctx.Err() // minio-go silently truncates a listing when its context is canceled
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
			"(\"aws s3api restore-object --bucket %s --key %[1]s%[2]s --restore-request Days=7\"), "+
			"and exclude the backup from the bucket's archiving lifecycle rules", b.prefix, name, ErrArchived, b.name)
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
	case transient(err):
		return unavailable(err)
	}
	return err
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
