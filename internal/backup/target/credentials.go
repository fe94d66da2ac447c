package target

import (
	"context"
	"crypto/fips140"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
)

// The sources of short-lived credentials. These are the values of the URL's "credentials"
// parameter.
const (
	webIdentity   = "web-identity"
	instanceRole  = "instance-role"
	containerRole = "container-role"
)

const (
	// credentialsTimeout limits one HTTP request for credentials, or one read of a file.
	credentialsTimeout = 5 * time.Second
	// processTimeout limits one run of a credential_process, as in the AWS SDK for Go.
	processTimeout = time.Minute

	// A source that fails transiently is tried up to maxAttempts times. The delay after the nth
	// attempt is n times retryDelay.
	maxAttempts = 3
	retryDelay  = 250 * time.Millisecond
	// minRenewalInterval prevents constant requests to a source whose credentials, according to
	// this host's clock, have already expired when they arrive.
	minRenewalInterval = time.Second

	// maxCredentialsBytes limits the response of a source.
	maxCredentialsBytes = 64 << 10
	// minFIPSSecretBytes is the shortest secret that FIPS mode allows. The signer's HMAC key is
	// "AWS4" followed by the secret, and must be at least 112 bits long.
	minFIPSSecretBytes = 10
)

// transientError marks a failure of a source that may go away without an operator.
type transientError struct {
	error
	final bool // the attempt was so slow that it is not retried within the same request
}

// provider caches the credentials of one source. It renews them when half of their remaining
// lifetime has passed. If the renewal fails, the old ones are used until they expire.
//
// minio-go calls a credentials.Provider under a mutex and without the caller's cancellation, so
// a source that hangs there would block a shutdown. The library therefore only reads the cache,
// and the bucket calls refresh before each request. All methods are safe for concurrent use.
type provider struct {
	name           string // value of the URL parameter; empty for environment variables and shared files
	fetch          func(context.Context) (credentials.Value, error)
	processTimeout time.Duration
	attempts       int
	library        *credentials.Credentials // minio-go's view of the cache

	fetching chan struct{} // semaphore: one caller at a time queries the source
	reading  chan struct{} // semaphore: held until a read returns, even if it was abandoned

	mu       sync.Mutex
	keys     credentials.Value
	fresh    bool      // there are keys, and the server has not rejected them
	renewAt  time.Time // zero: the keys do not expire
	renewals int       // completed so far, including failed ones
	err      error     // result of the last renewal
}

// newProvider returns the provider for the named source. If name is empty, the provider reads the
// environment variables and the shared AWS files. It never falls back to another source.
func newProvider(name, sts string, trusting http.RoundTripper, network *http.Transport) *provider {
	direct := network.Clone()
	direct.Proxy = nil // a proxy would respond with the role of its own host
	p := &provider{
		name: name, processTimeout: processTimeout, attempts: maxAttempts, fetching: make(chan struct{}, 1),
		reading: make(chan struct{}, 1),
	}
	p.library = credentials.New(p)
	switch name {
	case webIdentity:
		p.fetch = roleService{credentialsClient(trusting), p.readFile}.webIdentity(sts)
	case instanceRole:
		client := credentialsClient(direct)
		seconds, badTimeout := positiveVariable("AWS_METADATA_SERVICE_TIMEOUT", int(credentialsTimeout/time.Second))
		attempts, badAttempts := positiveVariable("AWS_METADATA_SERVICE_NUM_ATTEMPTS", maxAttempts)
		client.Timeout = time.Duration(seconds) * time.Second
		p.attempts = attempts
		p.fetch = roleService{client, p.readFile}.instanceRole
		if err := errors.Join(badTimeout, badAttempts); err != nil {
			p.fetch = func(context.Context) (credentials.Value, error) { return credentials.Value{}, err }
		}
	case containerRole:
		p.fetch = roleService{credentialsClient(direct), p.readFile}.containerRole
	default:
		p.fetch = p.storedKeys
	}
	return p
}

// positiveVariable returns the number in an environment variable, or a default if it is not set.
func positiveVariable(name string, otherwise int) (int, error) {
	text := os.Getenv(name)
	if text == "" {
		return otherwise, nil
	}
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil || n == 0 {
		return otherwise, fmt.Errorf("%s is %q; want a whole number from 1 to 65535", name, text)
	}
	return int(n), nil
}

// refresh queries the source if the cached credentials are missing, rejected or due for renewal.
// Concurrent callers share one result. A transient failure is reported as ErrUnavailable.
func (p *provider) refresh(ctx context.Context) error {
	p.mu.Lock()
	seen := p.renewals
	usable := p.fresh && (p.renewAt.IsZero() || time.Now().Before(p.renewAt))
	p.mu.Unlock()
	if usable {
		return nil
	}
	select {
	case p.fetching <- struct{}{}:
		defer func() { <-p.fetching }()
	case <-ctx.Done():
		return ctx.Err()
	}
	p.mu.Lock()
	renewed := p.renewals != seen
	err := p.err
	p.mu.Unlock()
	if renewed {
		return err
	}
	keys, err := p.fetchWithRetries(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	err = p.record(keys, err)
	p.library.Expire()
	return err
}

func (p *provider) fetchWithRetries(ctx context.Context) (credentials.Value, error) {
	for attempt := 1; ; attempt++ {
		keys, err := p.fetch(ctx)
		if err == nil {
			err = checkKeys(keys)
		}
		if failure, ok := errors.AsType[transientError](err); !ok || failure.final || attempt == p.attempts {
			return keys, err
		}
		if err := clock.Sleep(ctx, time.Duration(attempt)*retryDelay); err != nil {
			return keys, err
		}
	}
}

// checkKeys returns an error if keys cannot sign a request.
func checkKeys(keys credentials.Value) error {
	switch {
	case keys.AccessKeyID == "" || keys.SecretAccessKey == "":
		return errors.New("the response has no keys")
	case fips140.Enforced() && len(keys.SecretAccessKey) < minFIPSSecretBytes: // the signer would panic
		return fmt.Errorf("the bucket's secret access key is too short for GODEBUG=fips140=only; want at least %d characters",
			minFIPSSecretBytes)
	}
	return nil
}

// record stores the result of a renewal, and returns an error if no usable credentials remain.
func (p *provider) record(keys credentials.Value, err error) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.renewals++
	p.err = nil
	p.renewAt = time.Time{}
	if err == nil {
		p.keys = keys
	} else if !time.Now().Before(p.keys.Expiration) {
		p.err = p.describe(err)
	}
	p.fresh = p.err == nil
	if !p.keys.Expiration.IsZero() {
		p.renewAt = time.Now().Add(max(time.Until(p.keys.Expiration)/2, minRenewalInterval))
	}
	return p.err
}

// describe returns an error with the source's name and the text of cause. It does not wrap cause,
// because callers would mistake a missing credentials file for a missing object, and a truncated
// response for a damaged object.
func (p *provider) describe(cause error) error {
	err := errors.New(cause.Error())
	if p.name != "" {
		err = fmt.Errorf("credentials=%s: %w", p.name, err)
	}
	if errors.As(cause, new(transientError)) {
		return unavailable(err)
	}
	return err
}

// invalidate makes the next refresh query the source, which may have newer credentials.
func (p *provider) invalidate() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.fresh = false
}

// Retrieve implements credentials.Provider. It returns what refresh has cached.
func (p *provider) Retrieve() (credentials.Value, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.keys.AccessKeyID == "" {
		return p.keys, errors.New("no credentials have been loaded") // empty ones would make the request anonymous
	}
	return p.keys, nil
}

// RetrieveWithCredContext implements credentials.Provider.
func (p *provider) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return p.Retrieve()
}

// IsExpired implements credentials.Provider. It returns false, because refresh expires the
// library's copy explicitly.
func (p *provider) IsExpired() bool { return false }

// readFile is os.ReadFile with a deadline. A read from a hung mount cannot be interrupted, so it
// is abandoned, and no other read starts until it has returned.
func (p *provider) readFile(ctx context.Context, path string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, credentialsTimeout)
	defer cancel()
	timeout := transientError{error: fmt.Errorf("read %s: timed out after %v", path, credentialsTimeout), final: true}
	select {
	case p.reading <- struct{}{}:
	case <-ctx.Done():
		return nil, timeout
	}
	var (
		text []byte
		err  error
	)
	done := make(chan struct{})
	go func() {
		defer close(done)
		text, err = bounded.ReadFile(path)
		<-p.reading
	}()
	select {
	case <-done:
		return text, err
	case <-ctx.Done():
		return nil, timeout
	}
}
