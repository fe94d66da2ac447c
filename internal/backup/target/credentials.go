package target

import (
	"cmp"
	"context"
	"crypto/fips140"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/credentials/endpointcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/stscreds"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/sts"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"kvd/internal/base/bounded"
	"kvd/internal/base/textfile"
)

// The sources of short-lived credentials. These are the values of the URL's "credentials" parameter.
const (
	webIdentity   = "web-identity"
	instanceRole  = "instance-role"
	containerRole = "container-role"
)

const (
	renewalTimeout     = 90 * time.Second // longer than the minute that the SDK gives a credential_process
	minFIPSSecretBytes = 10               // the signer's HMAC key, "AWS4" and the secret, needs 112 bits
)

// sourceError is the failure of a service or process that issues credentials. It does not wrap its
// cause, because package backup would take a truncated response for a damaged object.
type sourceError string

func (e sourceError) Error() string { return string(e) }
func (sourceError) Unwrap() error   { return ErrUnavailable }

// provider caches the credentials of one source. It renews them when half of their remaining
// lifetime has passed. If the renewal fails, the old ones are used until they expire.
//
// minio-go calls a credentials.Provider under a mutex and without the caller's cancellation, so
// a source that hangs there would block a shutdown. minio-go therefore only reads the last keys,
// and the bucket calls refresh before each request. All methods are safe for concurrent use.
type provider struct {
	name      string // value of the URL parameter; empty for environment variables and shared files
	sts       string // endpoint for web identity tokens
	transport http.RoundTripper
	cache     *aws.CredentialsCache    // calls renew when it is due, once for all concurrent callers
	library   *credentials.Credentials // minio-go's view of keys
	keys      atomic.Pointer[aws.Credentials]
	rejected  atomic.Bool // the server has denied a request with these keys
}

func newProvider(name, sts string, trusting http.RoundTripper, network *http.Transport) *provider {
	p := &provider{name: name, sts: sts, transport: trusting}
	if name != webIdentity {
		direct := network.Clone()
		direct.Proxy = nil // a proxy would respond with the role of its own host
		p.transport = direct
	}
	p.keys.Store(new(aws.Credentials))
	p.cache = aws.NewCredentialsCache(aws.CredentialsProviderFunc(p.renew))
	p.library = credentials.New(p)
	return p
}

// refresh queries the source if the cached credentials are missing, rejected or due for renewal.
func (p *provider) refresh(ctx context.Context) error {
	limited, cancel := context.WithTimeout(ctx, renewalTimeout)
	defer cancel()
	_, err := p.cache.Retrieve(limited)
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return ctx.Err()
	case limited.Err() != nil:
		return sourceError(fmt.Sprintf("the bucket's credentials were not loaded within %v; check their files and source", renewalTimeout))
	case p.name != "":
		return fmt.Errorf("credentials=%s: %w", p.name, errors.Unwrap(err))
	}
	return errors.Unwrap(err) // without the cache's prefix
}

// renew queries the source. The credentials that it returns expire when the next renewal is due.
func (p *provider) renew(ctx context.Context) (aws.Credentials, error) {
	keys, err := p.fetch(ctx)
	switch {
	case err != nil:
	case !keys.HasKeys():
		err = sourceError("the response has no keys")
	case fips140.Enforced() && len(keys.SecretAccessKey) < minFIPSSecretBytes: // the signer would panic
		err = fmt.Errorf("the bucket's secret access key is too short for GODEBUG=fips140=only; want at least %d characters",
			minFIPSSecretBytes)
	default:
		p.rejected.Store(false)
	}
	if err != nil {
		keys = *p.keys.Load()
		if p.name == instanceRole && !p.rejected.Load() {
			// The SDK reports at most an hour of these keys' lifetime, and extends it during an outage.
			keys, _ = new(ec2rolecreds.Provider).HandleFailToRefresh(ctx, keys, err)
		}
		if !time.Now().Before(keys.Expires) {
			return keys, err
		}
	}
	p.keys.Store(new(keys))
	keys.Expires = time.Now().Add(max(time.Until(keys.Expires)/2, time.Second)) // this host's clock may be ahead
	return keys, nil
}

// invalidate makes the next refresh query the source, which may have newer credentials.
func (p *provider) invalidate() {
	p.rejected.Store(true)
	p.cache.Invalidate()
}

// Retrieve implements credentials.Provider. It returns what refresh has loaded.
func (p *provider) Retrieve() (credentials.Value, error) {
	keys := p.keys.Load()
	if !keys.HasKeys() {
		return credentials.Value{}, errors.New("no credentials have been loaded") // empty ones would make the request anonymous
	}
	return credentials.Value{
		AccessKeyID: keys.AccessKeyID, SecretAccessKey: keys.SecretAccessKey, SessionToken: keys.SessionToken,
		SignerType: credentials.SignatureV4,
	}, nil
}

// RetrieveWithCredContext implements credentials.Provider.
func (p *provider) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return p.Retrieve()
}

// IsExpired implements credentials.Provider. It returns true, so that minio-go keeps no copy.
func (p *provider) IsExpired() bool { return true }

// fetch queries the named source, and no other. The SDK's default chain would try them all, and
// config.NewEnvConfig would reject settings that are meant for other programs.
func (p *provider) fetch(ctx context.Context) (keys aws.Credentials, err error) {
	defer func() {
		if recover() != nil { // endpointcreds dereferences the response "null"
			err = sourceError("the response is malformed")
		}
	}()
	client := &http.Client{
		Transport: p.transport, Timeout: 5 * time.Second,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }, // it would forward a token
	}
	var source aws.CredentialsProvider
	var token string
	switch p.name {
	case webIdentity:
		token, err = readToken("AWS_WEB_IDENTITY_TOKEN_FILE")
		service := sts.New(sts.Options{BaseEndpoint: &p.sts, HTTPClient: client, Region: defaultRegion}) // any region will do
		source = stscreds.NewWebIdentityRoleProvider(service, os.Getenv("AWS_ROLE_ARN"), identityToken(token),
			func(o *stscreds.WebIdentityRoleOptions) { o.RoleSessionName = os.Getenv("AWS_ROLE_SESSION_NAME") })
	case instanceRole:
		source, err = instanceSource(client)
	case containerRole:
		source, token, err = containerSource(client)
	default:
		return storedKeys(ctx)
	}
	if err != nil {
		return keys, errors.New(err.Error()) // a missing file is not a missing object
	}
	if keys, err = source.Retrieve(ctx); err == nil {
		return keys, nil
	}
	if request, ok := errors.AsType[*url.Error](err); ok {
		err = fmt.Errorf("the request failed: %w", request.Err) // the URL's path is a secret on ECS
	}
	if token != "" {
		return keys, sourceError(strings.ReplaceAll(err.Error(), token, "xxxxx"))
	}
	return keys, sourceError(err.Error())
}

// readToken reads the file that an environment variable names.
func readToken(variable string) (string, error) {
	text, err := bounded.ReadFile(os.Getenv(variable))
	if err != nil {
		return "", fmt.Errorf("%w; set %s to the file with the token", err, variable)
	}
	return strings.TrimSpace(string(text)), nil
}

type identityToken string

// GetIdentityToken implements stscreds.IdentityTokenRetriever.
func (t identityToken) GetIdentityToken() ([]byte, error) { return []byte(t), nil }

// instanceSource uses only IMDSv2. AWS documents the two variables, but its SDK for Go does not read them.
func instanceSource(client *http.Client) (aws.CredentialsProvider, error) {
	seconds, _ := strconv.Atoi(cmp.Or(os.Getenv("AWS_METADATA_SERVICE_TIMEOUT"), "5"))
	attempts, _ := strconv.Atoi(cmp.Or(os.Getenv("AWS_METADATA_SERVICE_NUM_ATTEMPTS"), "3"))
	if seconds < 1 || attempts < 1 {
		return nil, errors.New("AWS_METADATA_SERVICE_TIMEOUT and AWS_METADATA_SERVICE_NUM_ATTEMPTS must be positive whole numbers")
	}
	client.Timeout = time.Duration(seconds) * time.Second
	service := imds.New(imds.Options{
		HTTPClient: client, Retryer: retry.AddWithMaxAttempts(retry.NewStandard(), attempts),
		EnableFallback: aws.FalseTernary, DisableDefaultTimeout: true,
	})
	return ec2rolecreds.New(func(o *ec2rolecreds.Options) { o.Client = service }), nil
}

// containerSource uses the agent of ECS or of EKS Pod Identity. The SDK checks its host only in the default chain.
func containerSource(client *http.Client) (_ aws.CredentialsProvider, token string, err error) {
	endpoint := os.Getenv("AWS_CONTAINER_CREDENTIALS_FULL_URI")
	if path := os.Getenv("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"); path != "" {
		endpoint = "http://169.254.170.2/" + strings.TrimPrefix(path, "/")
	}
	local := []string{"localhost", "169.254.170.2", "169.254.170.23", "fd00:ec2::23"}
	u, err := url.Parse(endpoint)
	if err != nil || u.Scheme != "https" && !slices.Contains(local, u.Hostname()) && !net.ParseIP(u.Hostname()).IsLoopback() {
		return nil, "", errors.New("set AWS_CONTAINER_CREDENTIALS_RELATIVE_URI, or set AWS_CONTAINER_CREDENTIALS_FULL_URI " +
			"to a URI that uses https, a loopback address or the agent of ECS or EKS")
	}
	token = os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN")
	if os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") != "" {
		token, err = readToken("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
	}
	return endpointcreds.New(u.String(), func(o *endpointcreds.Options) {
		o.HTTPClient = client
		o.AuthorizationToken = token
	}), token, err
}

// storedKeys returns the keys in the environment variables, or else the keys of the profile.
func storedKeys(ctx context.Context) (keys aws.Credentials, err error) {
	if env, _ := new(credentials.EnvAWS).RetrieveWithCredContext(nil); !env.SignerType.IsAnonymous() { // it cannot fail
		return aws.Credentials{AccessKeyID: env.AccessKeyID, SecretAccessKey: env.SecretAccessKey, SessionToken: env.SessionToken}, nil
	}
	name := cmp.Or(os.Getenv("AWS_PROFILE"), os.Getenv("AWS_DEFAULT_PROFILE"), config.DefaultSharedConfigProfile)
	keysFile := cmp.Or(os.Getenv("AWS_SHARED_CREDENTIALS_FILE"), config.DefaultSharedCredentialsFilename())
	configFile := cmp.Or(os.Getenv("AWS_CONFIG_FILE"), config.DefaultSharedConfigFilename())
	for _, file := range []string{keysFile, configFile} { // The SDK would skip the first profile, and use the other file's keys.
		if text, _ := bounded.ReadFile(file); len(textfile.Transcode(text)) != len(text) {
			return keys, fmt.Errorf("%s starts with a byte order mark; save it as UTF-8 without one", file)
		}
	}
	where := fmt.Sprintf("profile %s in %s and %s", name, keysFile, configFile)
	profile, err := config.LoadSharedConfigProfile(ctx, name, func(o *config.LoadSharedConfigOptions) {
		o.CredentialsFiles = []string{keysFile}
		o.ConfigFiles = []string{configFile}
	})
	switch {
	case err != nil && !errors.As(err, new(config.SharedConfigProfileNotExistError)):
		return keys, fmt.Errorf("%s: %s", where, strings.Join(strings.Fields(err.Error()), " "))
	case profile.Credentials.HasKeys():
		return profile.Credentials, nil
	case profile.RoleARN != "" && profile.CredentialProcess == "":
		return keys, fmt.Errorf("%s has role_arn, which is not supported; use a profile with only keys or credential_process", where)
	case profile.CredentialProcess == "":
		return keys, fmt.Errorf("there are no credentials for the bucket (%s has no keys or credential_process, "+
			"or its file is missing or unreadable): set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "+
			"or set AWS_SHARED_CREDENTIALS_FILE to a file that contains them, such as a systemd credential; "+
			"or add credentials=%s, %s or %s to the URL", where, webIdentity, instanceRole, containerRole)
	}
	// The SDK's own command would share the log's standard error, and the SDK's errors quote the output.
	keys, err = processcreds.NewProviderCommand(processcreds.NewCommandBuilderFunc(func(ctx context.Context) (*exec.Cmd, error) {
		cmd := exec.CommandContext(ctx, "/bin/sh", "-c", profile.CredentialProcess)
		cmd.WaitDelay = time.Second // a child of the shell may keep the output open
		return cmd, nil
	})).Retrieve(ctx)
	switch {
	case err == nil:
		return keys, nil
	case !errors.As(err, new(*exec.ExitError)) && !errors.As(err, new(*os.PathError)) && !errors.Is(err, exec.ErrWaitDelay):
		err = errors.New(`it did not print JSON with "Version": 1, AccessKeyId, SecretAccessKey and an optional Expiration in RFC 3339`)
	}
	return keys, sourceError(fmt.Sprintf("credential_process of %s: %v; run it manually to see its output", where, err))
}
