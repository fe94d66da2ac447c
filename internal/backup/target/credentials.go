package target

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// The sources of short-lived credentials, as the parameter "credentials" of a URL names them.
const (
	webIdentity   = "web-identity"
	instanceRole  = "instance-role"
	containerRole = "container-role"
)

// credentialsTimeout is how long a request for credentials may take. The library passes no
// context, so a stop may wait for it.
const credentialsTimeout = 5 * time.Second

// newProvider returns the source of credentials that has a name, and without one the variables
// and the file that all clients of S3 know. No source stands in for another.
func newProvider(name, sts string, trusting http.RoundTripper, network *http.Transport) credentials.Provider {
	direct := network.Clone()
	direct.Proxy = nil // a proxy would answer with the role of its own machine
	p := &provider{name: name}
	switch name {
	case webIdentity:
		p.fetch = func() (credentials.Value, error) { return assumeRole(credentialsClient(trusting), sts) }
	case instanceRole:
		p.fetch = metadata{credentialsClient(direct)}.instanceRole
	case containerRole:
		p.fetch = metadata{credentialsClient(direct)}.containerRole
	default:
		p.fetch = storedKeys
	}
	return p
}

// credentialsClient follows no redirection, which would take a token along.
func credentialsClient(transport http.RoundTripper) *http.Client {
	return &http.Client{
		Transport: transport, Timeout: credentialsTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

// provider renews credentials when half of their remaining time is over. If that fails, they
// serve on until they expire. The library calls it under a lock.
type provider struct {
	name  string
	fetch func() (credentials.Value, error)

	keys    credentials.Value
	renewAt time.Time // zero: when the server refuses them
}

// RetrieveWithCredContext implements credentials.Provider.
func (p *provider) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return p.Retrieve()
}

// Retrieve implements credentials.Provider.
func (p *provider) Retrieve() (credentials.Value, error) {
	keys, err := p.fetch()
	if err == nil && (keys.AccessKeyID == "" || keys.SecretAccessKey == "") {
		err = errors.New("the answer has no keys")
	}
	switch {
	case err == nil:
		p.keys = keys
	case time.Now().Before(p.keys.Expiration):
	case p.name == "":
		return credentials.Value{}, err
	default:
		return credentials.Value{}, fmt.Errorf("credentials=%s: %s", p.name, err.Error()) // a missing file is no missing object
	}
	p.renewAt = time.Time{}
	if !p.keys.Expiration.IsZero() {
		p.renewAt = time.Now().Add(time.Until(p.keys.Expiration) / 2)
	}
	return p.keys, nil
}

// IsExpired implements credentials.Provider.
func (p *provider) IsExpired() bool { return !p.renewAt.IsZero() && !time.Now().Before(p.renewAt) }

// storedKeys reads the variables, or else the file.
func storedKeys() (credentials.Value, error) {
	if keys, err := new(credentials.EnvAWS).RetrieveWithCredContext(nil); err == nil && !keys.SignerType.IsAnonymous() {
		return keys, nil
	}
	var file credentials.FileAWSCredentials
	keys, err := file.RetrieveWithCredContext(nil)
	if err == nil && keys.AccessKeyID != "" && keys.SecretAccessKey != "" {
		return keys, nil
	}
	found := fmt.Sprintf("%s gives no keys for the profile %s", file.Filename, file.Profile) // a parser's error may quote a secret
	if unreadable, ok := errors.AsType[*os.PathError](err); ok {
		found = unreadable.Error()
	} else if file.Filename == "" {
		found = "no file is named"
	}
	return keys, fmt.Errorf("there are no credentials for the bucket (%s): set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "+
		"or AWS_SHARED_CREDENTIALS_FILE to a file with them, which may be a credential of the service; "+
		"or add credentials=%s, %s or %s to the URL", found, webIdentity, instanceRole, containerRole)
}

// assumeRole exchanges the token of a web identity, which its file has anew now and then.
func assumeRole(client *http.Client, sts string) (credentials.Value, error) {
	file := os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE")
	if file == "" {
		return credentials.Value{}, errors.New("set AWS_WEB_IDENTITY_TOKEN_FILE to the file with the token, and AWS_ROLE_ARN to the role")
	}
	token, err := os.ReadFile(file)
	if err != nil {
		return credentials.Value{}, fmt.Errorf("AWS_WEB_IDENTITY_TOKEN_FILE: %w", err)
	}
	exchange := credentials.STSWebIdentity{
		Client: client, STSEndpoint: sts, RoleARN: os.Getenv("AWS_ROLE_ARN"),
		GetWebIDTokenExpiry: func() (*credentials.WebIdentityToken, error) {
			return &credentials.WebIdentityToken{Token: strings.TrimSpace(string(token))}, nil
		},
	}
	keys, err := exchange.RetrieveWithCredContext(nil)
	if err != nil {
		return keys, fmt.Errorf("exchange the token of %s at %s: %w", file, sts, err)
	}
	return keys, nil
}

// metadata asks the services that know the role of a machine or a container. The library's
// client for them chooses among all sources by itself.
type metadata struct{ client *http.Client }

// instanceRole speaks version 2 of EC2's instance metadata service.
func (m metadata) instanceRole() (credentials.Value, error) {
	service := strings.TrimSuffix(cmp.Or(os.Getenv("AWS_EC2_METADATA_SERVICE_ENDPOINT"), credentials.DefaultIAMRoleEndpoint), "/")
	token, err := m.request(http.MethodPut, service+credentials.TokenPath, credentials.TokenRequestTTLHeader, "60")
	if err != nil {
		return credentials.Value{}, err
	}
	roles := service + credentials.DefaultIAMSecurityCredsPath
	role, err := m.request(http.MethodGet, roles, credentials.TokenRequestHeader, token)
	if err != nil {
		return credentials.Value{}, fmt.Errorf("%w; attach a role to the machine", err)
	}
	return m.keys(roles+url.PathEscape(role), credentials.TokenRequestHeader, token)
}

// containerRole asks the agent of ECS or of EKS Pod Identity.
func (m metadata) containerRole() (credentials.Value, error) {
	address := os.Getenv("AWS_CONTAINER_CREDENTIALS_FULL_URI")
	if path := os.Getenv("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"); path != "" {
		address = credentials.DefaultECSRoleEndpoint + "/" + strings.TrimPrefix(path, "/")
	}
	if address == "" {
		return credentials.Value{}, errors.New("neither AWS_CONTAINER_CREDENTIALS_FULL_URI nor AWS_CONTAINER_CREDENTIALS_RELATIVE_URI is set; give the task or the pod a role")
	}
	token := os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN")
	if file := os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"); file != "" {
		text, err := os.ReadFile(file)
		if err != nil {
			return credentials.Value{}, fmt.Errorf("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE: %w", err)
		}
		token = strings.TrimSpace(string(text))
	}
	return m.keys(address, "Authorization", token)
}

func (m metadata) keys(address, header, value string) (credentials.Value, error) {
	text, err := m.request(http.MethodGet, address, header, value)
	if err != nil {
		return credentials.Value{}, err
	}
	var answer struct {
		AccessKeyID, SecretAccessKey, Token string
		Expiration                          time.Time
	}
	if err := json.Unmarshal([]byte(text), &answer); err != nil {
		return credentials.Value{}, fmt.Errorf("the answer of %s: %w", address, err)
	}
	return credentials.Value{
		AccessKeyID: answer.AccessKeyID, SecretAccessKey: answer.SecretAccessKey, SessionToken: answer.Token,
		Expiration: answer.Expiration, SignerType: credentials.SignatureV4,
	}, nil
}

// request makes a request with one header, if that has a value.
func (m metadata) request(method, address, header, value string) (string, error) {
	r, err := http.NewRequestWithContext(context.Background(), method, address, http.NoBody)
	if err != nil {
		return "", err
	}
	if value != "" {
		r.Header.Set(header, value)
	}
	answer, err := m.client.Do(r)
	if err != nil {
		return "", err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s answers %s", address, answer.Status)
	}
	text, err := io.ReadAll(io.LimitReader(answer.Body, 64<<10))
	return strings.TrimSpace(string(text)), err
}
