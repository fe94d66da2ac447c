// Package apiclient connects kvd's tools to a cluster.
//
// [Connect] creates every etcd client. [Credentials] configures one from the flags of kvd's
// subcommands. A [Connector] does so for kvctl: it also discovers endpoints, logs in, presents this
// host's certificates to other members, and records why a connection failed. A [Transport] sends
// HTTP requests over TCP, TLS or a member's local socket. The other functions set up users and
// roles, renew leases, and look up members, their health and their usage.
//
// kvctl links this package, so it must not import the server's packages.
package apiclient

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"kvd/internal/base/pemfile"
	"kvd/internal/base/textfile"
	"kvd/internal/transport/httpproxy"
)

// Connect returns a client for a cluster. The client logs nothing unless config has a logger, and
// never resolves "localhost" through DNS.
func Connect(config clientv3.Config) (*clientv3.Client, error) {
	config.Logger = cmp.Or(config.Logger, zap.NewNop())
	// This option comes first, so that the caller's own dialer overrides it.
	if dial := httpproxy.GRPCDialer(config.Endpoints...); dial != nil {
		config.DialOptions = append([]grpc.DialOption{grpc.WithContextDialer(dial)}, config.DialOptions...)
	}
	return clientv3.New(config)
}

const (
	// DialTimeout is how long a tool waits for a connection.
	DialTimeout = 5 * time.Second
	// RequestTimeout is how long a tool waits for the response to one request.
	RequestTimeout = 15 * time.Second

	// PasswordVariable is the environment variable that holds the password if --user has none.
	// It is not an option of the daemon.
	PasswordVariable = "KVD_PASSWORD"
	// CredentialPrefix marks a path as a systemd credential, which only the service can read.
	CredentialPrefix = "credential:"
)

// Credentials holds the values of the flags --cacert, --cert, --key and --user.
type Credentials struct{ CACert, Cert, Key, User string }

// Dial connects to a cluster with the credentials.
func (c Credentials) Dial(ctx context.Context, endpoints []string) (*clientv3.Client, error) {
	spec := &clientv3.ConfigSpec{Endpoints: endpoints, DialTimeout: DialTimeout, Secure: &clientv3.SecureConfig{
		Cacert: c.CACert, Cert: c.Cert, Key: c.Key,
		InsecureTransport: true, // A Unix socket does not use TLS; https:// endpoints always do.
	}}
	files := []struct{ flag, path string }{{"--cacert", c.CACert}, {"--cert", c.Cert}, {"--key", c.Key}}
	for _, file := range files {
		if strings.HasPrefix(file.path, CredentialPrefix) {
			return nil, fmt.Errorf("connect to %s: only the service can read %s; specify a file with %s",
				strings.Join(endpoints, ", "), file.path, file.flag)
		}
	}
	if c.User != "" {
		name, secret, given := strings.Cut(c.User, ":")
		if !given {
			var err error
			if secret, err = textfile.Password(os.Getenv(PasswordVariable)); err != nil {
				return nil, fmt.Errorf("%s: %w", PasswordVariable, err)
			}
		}
		spec.Auth = &clientv3.AuthConfig{Username: name, Password: secret}
	}
	cfg, err := newClientConfig(spec, zap.NewNop())
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", strings.Join(endpoints, ", "), err)
	}
	cfg.Context = ctx
	client, err := Connect(*cfg)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", strings.Join(endpoints, ", "), explainPassword(err, spec.Auth))
	}
	return client, nil
}

// newClientConfig is like clientv3.NewClientConfig, but loads the TLS files with package pemfile.
func newClientConfig(spec *clientv3.ConfigSpec, log *zap.Logger) (*clientv3.Config, error) {
	files := spec.Secure
	if files == nil || files.Cacert+files.Cert+files.Key == "" {
		return clientv3.NewClientConfig(spec, log)
	}
	withoutFiles := *spec
	withoutFiles.Secure = &clientv3.SecureConfig{ServerName: files.ServerName, InsecureSkipVerify: files.InsecureSkipVerify}
	cfg, err := clientv3.NewClientConfig(&withoutFiles, log)
	if err != nil {
		return nil, err
	}
	if files.Cert != "" || files.Key != "" {
		// Each handshake reads the files again, so that a long-running command presents a renewed certificate.
		cfg.TLS.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			pair, err := pemfile.ReadKeyPair(files.Cert, files.Key)
			return &pair, err
		}
		_, err := cfg.TLS.GetClientCertificate(nil)
		if cause := errors.Unwrap(err); cause != nil && strings.HasPrefix(cause.Error(), "tls: ") {
			return nil, cause // etcdctl's message, without the paths
		} else if err != nil {
			return nil, err
		}
	}
	if files.Cacert != "" {
		trusted, err := pemfile.ReadCertificates(files.Cacert)
		// etcdctl accepts a file without certificates, which works as long as no server is verified.
		mayUseTLS := slices.ContainsFunc(spec.Endpoints, func(e string) bool { return !strings.HasPrefix(e, "http://") })
		isHarmless := errors.Is(err, pemfile.ErrNoCertificate) && (files.InsecureSkipVerify || !mayUseTLS)
		if err != nil && !isHarmless {
			return nil, err
		}
		cfg.TLS.RootCAs = pemfile.Pool(trusted)
	}
	return cfg, nil
}
