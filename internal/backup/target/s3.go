package target

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// uploadBytes is how much of an object of unknown size is in memory at once; a server takes
// 10,000 such pieces.
const uploadBytes = 16 << 20

// bucket is a target with S3's API.
type bucket struct {
	client       *minio.Client
	keys         *credentials.Credentials
	name, prefix string // the prefix ends in a slash, or is empty
}

// newBucket makes the client. Credentials come from the variables or the file that all
// clients of S3 know. The metadata address of clouds is not asked: nobody has configured
// it.
func newBucket(u *url.URL) (*bucket, error) {
	query := u.Query()
	endpoint, err := parseEndpoint(cmp.Or(query.Get("endpoint"),
		os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com"))
	if err != nil {
		return nil, err
	}
	keys := credentials.NewChainCredentials([]credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}})
	if have, err := keys.GetWithContext(nil); err != nil || have.AccessKeyID == "" {
		return nil, fmt.Errorf("there are no credentials for %s: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "+
			"or AWS_SHARED_CREDENTIALS_FILE to a file with them, which may be a credential of the service", u.Redacted())
	}
	transport, err := newTransport(endpoint.Scheme == "https", os.Getenv("AWS_CA_BUNDLE"))
	if err != nil {
		return nil, err
	}
	client, err := minio.New(endpoint.Host, &minio.Options{
		Creds: keys, Secure: endpoint.Scheme == "https", Transport: transport,
		MaxRetries: 3, // who sends tries again, and says so
		Region:     cmp.Or(query.Get("region"), os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
	})
	if err != nil {
		return nil, err
	}
	b := &bucket{client: client, keys: keys, name: u.Host}
	if prefix := strings.Trim(u.Path, "/"); prefix != "" {
		b.prefix = prefix + "/"
	}
	return b, nil
}

// newTransport returns what connects to the server. A bundle names the authorities that may have
// signed its certificate, in place of the system's.
func newTransport(secure bool, bundle string) (*http.Transport, error) {
	t, err := minio.DefaultTransport(secure)
	if err != nil || !secure || bundle == "" {
		return t, err
	}
	text, err := os.ReadFile(bundle)
	if err != nil {
		return nil, fmt.Errorf("AWS_CA_BUNDLE: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("AWS_CA_BUNDLE: %s has no certificate in PEM", bundle)
	}
	t.TLSClientConfig.RootCAs = roots
	return t, nil
}

// List implements Target.
func (b *bucket) List(ctx context.Context, folder string) ([]Object, error) {
	return b.ListAfter(ctx, folder, "")
}

// ListAfter implements Target.
func (b *bucket) ListAfter(ctx context.Context, folder, after string) (all []Object, err error) {
	prefix := b.prefix
	if folder != "" {
		prefix += strings.TrimSuffix(folder, "/") + "/"
	}
	ctx, stop := context.WithCancel(ctx) // ends the listing if an error does
	defer stop()
	options := minio.ListObjectsOptions{Prefix: prefix}
	if after != "" {
		options.StartAfter = prefix + after
	}
	for o := range b.client.ListObjects(ctx, b.name, options) {
		if o.Err != nil {
			return nil, b.explain(o.Err)
		}
		if name := strings.TrimPrefix(o.Key, prefix); name > after {
			all = append(all, Object{Name: name, Size: o.Size})
		}
	}
	return all, nil
}

// Open implements Target.
func (b *bucket) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	o, err := b.client.GetObject(ctx, b.name, b.prefix+name, minio.GetObjectOptions{})
	if err == nil {
		_, err = o.Stat() // only this asks the server
	}
	if err != nil {
		return nil, b.explain(err)
	}
	return o, nil
}

// OpenHead implements Target.
func (b *bucket) OpenHead(ctx context.Context, name string, n int64) (io.ReadCloser, error) {
	var o minio.GetObjectOptions
	if err := o.SetRange(0, n-1); err != nil {
		return nil, err
	}
	body, _, _, err := minio.Core{Client: b.client}.GetObject(ctx, b.name, b.prefix+name, o)
	return body, b.explain(err)
}

// Create implements Target. A server that does not know the condition replaces the object:
// whoever needs more than that has to choose names that only one content can have.
func (b *bucket) Create(ctx context.Context, name string, content io.Reader, size int64) error {
	o := minio.PutObjectOptions{ContentType: "application/octet-stream", DisableMultipart: size >= 0}
	if size < 0 {
		o.PartSize = uploadBytes
	}
	o.SetMatchETagExcept("*")
	_, err := b.client.PutObject(ctx, b.name, b.prefix+name, content, size, o)
	return b.explain(err)
}

// Remove implements Target.
func (b *bucket) Remove(ctx context.Context, name string) error {
	return b.explain(b.client.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{}))
}

// RemoveUnfinished implements Target: a server keeps the pieces of an object, and lets them be
// paid for, until somebody says that no more will come.
func (b *bucket) RemoveUnfinished(ctx context.Context, before time.Time) error {
	return b.RemoveIncomplete(ctx, before, func(string) bool { return true })
}

// RemoveIncomplete implements Target.
func (b *bucket) RemoveIncomplete(ctx context.Context, before time.Time, ours func(string) bool) error {
	ctx, stop := context.WithCancel(ctx) // ends the listing if an error does
	defer stop()
	for o := range b.client.ListIncompleteUploads(ctx, b.name, b.prefix, true) {
		if o.Err != nil {
			return b.explain(o.Err)
		}
		if !o.Initiated.Before(before) || !ours(strings.TrimPrefix(o.Key, b.prefix)) {
			continue
		}
		if err := b.client.RemoveIncompleteUpload(ctx, b.name, o.Key); err != nil {
			return b.explain(err)
		}
	}
	return nil
}

// explain adds what to do to errors that an operator can mend.
func (b *bucket) explain(err error) error {
	if err == nil {
		return nil
	}
	answer := minio.ToErrorResponse(err)
	switch {
	case answer.Code == "NoSuchKey":
		return fmt.Errorf("%s: %w", answer.Key, ErrNotFound)
	case answer.StatusCode == http.StatusPreconditionFailed:
		return fmt.Errorf("%s: %w", answer.Key, ErrExists)
	case answer.Code == "NoSuchBucket":
		return fmt.Errorf("the bucket %s does not exist: %w", b.name, err)
	case slices.Contains([]string{"AccessDenied", "InvalidAccessKeyId", "SignatureDoesNotMatch", "ExpiredToken", "InvalidToken"}, answer.Code):
		b.keys.Expire() // the next request reads their file again, which may have new ones
		return fmt.Errorf("%w for the bucket %s: %w", ErrDenied, b.name, err)
	case errors.Is(err, context.Canceled):
		return context.Canceled
	}
	return err
}
