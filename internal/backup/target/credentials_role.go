package target

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// roleService gets the short-lived credentials of a role over HTTP. It is used instead of
// minio-go's client for roles, because that client picks a source from the environment variables
// rather than using the configured one.
type roleService struct {
	client   *http.Client
	readFile func(ctx context.Context, path string) ([]byte, error)
}

// credentialsClient returns a client that does not follow redirects, because following one would
// forward a token.
func credentialsClient(transport http.RoundTripper) *http.Client {
	return &http.Client{
		Transport: overloadTransport{transport}, Timeout: credentialsTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
}

// overloadTransport turns a response with a retryable status into an error. minio-go's STS
// client does not report the status.
type overloadTransport struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (t overloadTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := t.next.RoundTrip(r)
	if err != nil || !transientStatus(response.StatusCode) {
		return response, err
	}
	response.Body.Close()
	return nil, errors.New(response.Status)
}

// requestError classifies the failure of a request. It drops the URL, whose path is a secret on ECS.
func requestError(err error) error {
	retry := !errors.As(err, new(*tls.CertificateVerificationError)) && !errors.Is(err, errBundle)
	if failure, ok := errors.AsType[*url.Error](err); ok {
		err = failure.Err
	}
	if retry {
		return transientError{error: err}
	}
	return err
}

// webIdentity returns a function that exchanges a token at an STS endpoint. It reads the token's
// file each time, because the token is rotated.
func (s roleService) webIdentity(sts string) func(context.Context) (credentials.Value, error) {
	return func(ctx context.Context) (credentials.Value, error) {
		file := os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE")
		if file == "" {
			return credentials.Value{}, errors.New("set AWS_WEB_IDENTITY_TOKEN_FILE to the file with the token, " +
				"and AWS_ROLE_ARN to the role")
		}
		text, err := s.readFile(ctx, file)
		if err != nil {
			return credentials.Value{}, fmt.Errorf("AWS_WEB_IDENTITY_TOKEN_FILE: %w", err)
		}
		token := strings.TrimSpace(string(text))
		exchange := credentials.STSWebIdentity{
			Client: s.client, STSEndpoint: sts, RoleARN: os.Getenv("AWS_ROLE_ARN"),
			GetWebIDTokenExpiry: func() (*credentials.WebIdentityToken, error) {
				return &credentials.WebIdentityToken{Token: token}, nil
			},
		}
		keys, err := exchange.RetrieveWithCredContext(&credentials.CredContext{Context: ctx})
		if err != nil {
			return keys, fmt.Errorf("exchange the token of %s at %s: %w", file, redactCredentials(sts), stsError(err, token))
		}
		return keys, nil
	}
}

// stsError classifies the failure of an exchange, and removes the token if the server quotes it.
func stsError(err error, token string) error {
	response, ok := errors.AsType[credentials.ErrorResponse](err)
	if !ok {
		return requestError(err)
	}
	code := response.STSError.Code
	message := response.STSError.Message
	if token != "" {
		message = strings.ReplaceAll(message, token, "xxxxx")
	}
	err = fmt.Errorf("%s: %s", code, message)
	// STS sends these with status 400, and the AWS SDKs retry them.
	if slices.Contains([]string{"IDPCommunicationError", "InvalidIdentityToken", "Throttling"}, code) {
		return transientError{error: err}
	}
	return err
}

// instanceRole uses version 2 of EC2's instance metadata service.
func (s roleService) instanceRole(ctx context.Context) (credentials.Value, error) {
	service := strings.TrimSuffix(cmp.Or(os.Getenv("AWS_EC2_METADATA_SERVICE_ENDPOINT"), credentials.DefaultIAMRoleEndpoint), "/")
	token, err := s.request(ctx, http.MethodPut, service+credentials.TokenPath, credentials.TokenRequestTTLHeader, "60")
	if err != nil {
		return credentials.Value{}, fmt.Errorf("get a session token: %w", err)
	}
	roles := service + credentials.DefaultIAMSecurityCredsPath
	role, err := s.request(ctx, http.MethodGet, roles, credentials.TokenRequestHeader, token)
	if err != nil {
		return credentials.Value{}, fmt.Errorf("%w; check that a role is attached to the instance", err)
	}
	return s.keys(ctx, roles+url.PathEscape(role), credentials.TokenRequestHeader, token)
}

// containerRole queries the agent of ECS or of EKS Pod Identity.
func (s roleService) containerRole(ctx context.Context) (credentials.Value, error) {
	address := os.Getenv("AWS_CONTAINER_CREDENTIALS_FULL_URI")
	if path := os.Getenv("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"); path != "" {
		address = credentials.DefaultECSRoleEndpoint + "/" + strings.TrimPrefix(path, "/")
	}
	if address == "" {
		return credentials.Value{}, errors.New("neither AWS_CONTAINER_CREDENTIALS_FULL_URI nor " +
			"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI is set; give the task or the pod a role")
	}
	token := os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN")
	if file := os.Getenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"); file != "" {
		text, err := s.readFile(ctx, file)
		if err != nil {
			return credentials.Value{}, fmt.Errorf("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE: %w", err)
		}
		token = strings.TrimSpace(string(text))
	}
	return s.keys(ctx, address, "Authorization", token)
}

func (s roleService) keys(ctx context.Context, address, header, value string) (credentials.Value, error) {
	text, err := s.request(ctx, http.MethodGet, address, header, value)
	if err != nil {
		return credentials.Value{}, err
	}
	var response struct {
		AccessKeyID, SecretAccessKey, Token string
		Expiration                          time.Time
	}
	if json.Unmarshal([]byte(text), &response) != nil { // the parser's error may quote a secret
		return credentials.Value{}, errors.New("the response is not JSON with AccessKeyId, SecretAccessKey, Token and Expiration")
	}
	return credentials.Value{
		AccessKeyID: response.AccessKeyID, SecretAccessKey: response.SecretAccessKey, SessionToken: response.Token,
		Expiration: response.Expiration, SignerType: credentials.SignatureV4,
	}, nil
}

// request sends a request and returns the response's body. It sets the given header unless value is
// empty.
func (s roleService) request(ctx context.Context, method, address, header, value string) (string, error) {
	r, err := http.NewRequestWithContext(ctx, method, address, http.NoBody)
	if err != nil || r.URL.Host == "" {
		return "", errors.New("the endpoint is not a valid URL")
	}
	if value != "" {
		r.Header.Set(header, value)
	}
	response, err := s.client.Do(r)
	if err != nil {
		return "", fmt.Errorf("%s: %w", r.URL.Host, requestError(err))
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s: %s", r.URL.Host, response.Status)
	}
	text, err := io.ReadAll(io.LimitReader(response.Body, maxCredentialsBytes))
	if err != nil {
		return "", fmt.Errorf("%s: %w", r.URL.Host, requestError(err))
	}
	return strings.TrimSpace(string(text)), nil
}
