// Package target stores named objects in a directory or in S3-compatible object storage. It does
// not interpret names or content; package backup does.
package target

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// ErrExists indicates that an object with that name already exists.
var ErrExists = errors.New("it already exists")

// ErrNotFound indicates that no object has that name.
var ErrNotFound = errors.New("it does not exist")

// ErrUnavailable indicates that the target gave no complete response, even after retries. It
// implies nothing about the stored objects.
var ErrUnavailable = errors.New("the target does not respond")

// ErrArchived indicates that an object exists, but in a storage class from which it cannot be read.
var ErrArchived = errors.New("it is archived")

// ErrUnreadable indicates that one object cannot be read, although the object IdentityName can.
var ErrUnreadable = errors.New("the target serves other objects, but not this one")

// IdentityName is the name of the object that records which cluster owns a target. Every backup has it.
const IdentityName = "kvd-backup.json"

// ErrDenied indicates that the credentials are invalid or lack a permission.
var ErrDenied = errors.New("access denied")

// Object is an entry in a listing.
type Object struct {
	Name string // relative to the listed folder
	Size int64
}

// Target stores objects by name. Slashes in a name separate folders. Once Create has succeeded, the
// object is complete and durable. A Target is safe for concurrent use.
//
// Callers need not set a deadline. A request to a bucket may run for as long as it makes progress.
// One that stalls or is interrupted is retried, and eventually fails with ErrUnavailable. A
// directory blocks for as long as its file system does.
type Target interface {
	// List returns the objects and subfolders in a folder, in any order. The names of subfolders
	// end in a slash. A folder that does not exist is empty.
	List(ctx context.Context, folder string) ([]Object, error)
	// Walk is like List, but holds only one page of the listing at a time. It calls visit, in any order,
	// for the names that sort bytewise after the given name; a bucket filters on the server. An error of
	// visit ends the walk. visit may remove objects.
	Walk(ctx context.Context, folder, after string, visit func(Object) error) error
	// Open opens an object for reading. It returns ErrNotFound if the object does not exist, and
	// ErrArchived if it is archived. The reader resumes after a broken connection. It returns
	// io.EOF only at the end of the object, and never returns io.ErrUnexpectedEOF.
	Open(ctx context.Context, name string) (io.ReadCloser, error)
	// Create writes an object atomically. A negative size means that the size is unknown. Create
	// does not replace an existing object: it returns ErrExists, or nil if that object is known to
	// have the same content.
	Create(ctx context.Context, name string, content io.Reader, size int64) error
	// Remove removes an object, if it exists.
	Remove(ctx context.Context, name string) error
	// RemoveIncomplete removes what remains of interrupted Create calls that started before the
	// given time. Other applications may write to the same bucket, so the ours callback must report
	// whether an object name belongs to the caller.
	RemoveIncomplete(ctx context.Context, before time.Time, ours func(name string) bool) error
}

// AbandonIfHung runs a request, but stops waiting for it if it ignores the cancellation of ctx for the grace period, as
// a hung file system does. The request's goroutine then ends when the file system returns.
func AbandonIfHung[T any](ctx context.Context, grace time.Duration, request func() T) (result T, err error) {
	done := make(chan T, 1)
	go func() { done <- request() }()
	select {
	case result = <-done:
		return result, nil
	case <-ctx.Done():
	}
	select {
	case result = <-done:
		return result, nil
	case <-time.After(grace):
		return result, fmt.Errorf("%w: %w", ErrUnavailable, ctx.Err())
	}
}

type delayReportKey struct{}

// WithDelayReport returns a context whose reads call report, from any goroutine, when they have to wait for the target.
func WithDelayReport(ctx context.Context, report func(cause error)) context.Context {
	return context.WithValue(ctx, delayReportKey{}, report)
}

func reportDelay(ctx context.Context, cause error) {
	if report, ok := ctx.Value(delayReportKey{}).(func(error)); ok {
		report(cause)
	}
}

// notableDelay is how long a read waits before it reports a delay.
const notableDelay = 5 * time.Second

// ReportIfHung reports a delay unless an access to a file ends soon. The caller must then call the returned function.
func ReportIfHung(ctx context.Context, path string) (ended func() bool) {
	return time.AfterFunc(notableDelay, func() {
		reportDelay(ctx, fmt.Errorf("the file system of %s does not respond; check its mount", path))
	}).Stop
}

// collect returns the objects that Walk visits, sorted by name.
func collect(ctx context.Context, t Target, folder, after string) (all []Object, err error) {
	err = t.Walk(ctx, folder, after, func(o Object) error {
		all = append(all, o)
		return nil
	})
	if err != nil {
		return nil, err
	}
	slices.SortFunc(all, func(a, b Object) int { return strings.Compare(a.Name, b.Name) })
	return all, nil
}

// Parse returns the target for a URL of the form file:///DIRECTORY or s3://BUCKET/PREFIX. It uses
// only the URL and the environment, and neither reads files nor opens connections.
func Parse(text string) (Target, error) {
	u, err := parseURL(text)
	if err != nil {
		return nil, err
	}
	if u.Scheme == "file" {
		return newDirectory(u.Path), nil
	}
	network, err := newNetwork()
	if err != nil {
		return nil, err
	}
	b, err := newBucket(u, network)
	if err != nil {
		return nil, err
	}
	return b, nil
}

// Check validates a target URL. The error describes the correct form.
func Check(text string) error {
	_, err := parseURL(text)
	return err
}

const urlHint = "want file:///DIRECTORY or s3://BUCKET/PREFIX"

// credentialsPattern matches the credentials before a host. It also matches in invalid URLs,
// because S3 secrets can contain slashes.
var credentialsPattern = regexp.MustCompile(`://[^/@?&][^@?&]*@`)

// redactCredentials masks the credentials in a URL, so that it can be logged.
func redactCredentials(text string) string {
	return credentialsPattern.ReplaceAllString(text, "://xxxxx@")
}

func parseURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	shown := redactCredentials(text)
	switch {
	case err != nil && shown != text:
		return nil, errCredentialsInURL(shown)
	case err != nil:
		return nil, fmt.Errorf("%q is not a URL; %s", text, urlHint)
	}
	text = shown
	switch u.Scheme {
	case "file":
		switch {
		case u.Host != "":
			return nil, fmt.Errorf("%q names the host %q; a directory URL needs three slashes: file:///%s%s", text, u.Host, u.Host, u.Path)
		case !filepath.IsAbs(u.Path) || filepath.Clean(u.Path) == "/":
			return nil, fmt.Errorf("%q does not name a directory; %s", text, urlHint)
		case u.RawQuery != "" || u.Fragment != "":
			return nil, fmt.Errorf("%q has a query or fragment after the directory; write %%3F for a question mark and %%23 for #", text)
		}
		return u, nil
	case "s3":
		return u, checkBucket(u, text)
	case "":
		return nil, fmt.Errorf("%q has no scheme; %s", text, urlHint)
	}
	return nil, fmt.Errorf("%q has the scheme %q; %s", text, u.Scheme, urlHint)
}

// checkBucket validates an s3 URL. shown is the redacted URL for error messages.
func checkBucket(u *url.URL, shown string) error {
	switch {
	case u.Host == "" || u.Port() != "":
		return fmt.Errorf("%q does not name a bucket; %s, and specify the server with ?endpoint=https://HOST:PORT", shown, urlHint)
	case u.User != nil:
		return errCredentialsInURL(shown)
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return fmt.Errorf("%q: %w", shown, err)
	}
	for name, values := range query {
		if !slices.Contains([]string{"endpoint", "region", "addressing", "credentials"}, name) || len(values) != 1 {
			return fmt.Errorf("%q has the unknown or repeated parameter %q; "+
				"only endpoint, region, addressing and credentials are allowed, each once", shown, name)
		}
	}
	if !slices.Contains([]string{"", "path", "virtual"}, query.Get("addressing")) {
		return fmt.Errorf("%q: want addressing=path or addressing=virtual", shown)
	}
	if !slices.Contains([]string{"", webIdentity, instanceRole, containerRole}, query.Get("credentials")) {
		// Omit the parameter's value from the message, because it may contain credentials.
		return fmt.Errorf("%q: want credentials=%s, %s or %s, "+
			"or omit the parameter to use AWS_ACCESS_KEY_ID or AWS_SHARED_CREDENTIALS_FILE",
			DisplayURL(shown), webIdentity, instanceRole, containerRole)
	}
	if endpoint := query.Get("endpoint"); endpoint != "" {
		if _, err := parseEndpoint(endpoint); err != nil {
			return fmt.Errorf("%q: %w", shown, err)
		}
	}
	return nil
}

func errCredentialsInURL(shown string) error {
	return fmt.Errorf("%q contains credentials, which would appear in logs; set AWS_ACCESS_KEY_ID and "+
		"AWS_SECRET_ACCESS_KEY instead, or put them in the file named by AWS_SHARED_CREDENTIALS_FILE", shown)
}

func parseEndpoint(text string) (*url.URL, error) {
	e, err := url.Parse(text)
	if err != nil || e.Host == "" || e.Scheme != "http" && e.Scheme != "https" || strings.Trim(e.Path, "/") != "" || e.User != nil {
		return nil, fmt.Errorf("the endpoint %q is not a server address; want https://HOST or https://HOST:PORT", redactCredentials(text))
	}
	return e, nil
}

// DisplayURL returns a target URL without its query, for messages and metric labels.
func DisplayURL(text string) string {
	name, _, _ := strings.Cut(text, "?")
	return name
}

var numbered = regexp.MustCompile(`-[0-9]{1,4}$`)

// SiblingURL returns a URL next to the given one. It appends -2 to the path, or increments an
// existing numeric suffix.
func SiblingURL(text string) string {
	name, query, _ := strings.Cut(text, "?")
	name = strings.TrimRight(name, "/")
	number := 2
	if query != "" {
		query = "?" + query
	}
	if strings.Count(name, "/") < 3 { // a bucket without a prefix
		return name + "/2" + query
	}
	if end := numbered.FindString(name); end != "" {
		name = strings.TrimSuffix(name, end)
		number, _ = strconv.Atoi(end[1:]) // it has digits
		number++
	}
	return fmt.Sprintf("%s-%d%s", name, number, query)
}
