package apiclient

import (
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/srv"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"kvd/internal/doctor"
)

// Connector holds the connection settings for one cluster and creates clients from them.
//
// Methods such as PerEndpoint return copies with their own Spec. All copies share the LastWarning.
type Connector struct {
	Transport
	Timeout     time.Duration // the command timeout, which limits each short request
	LastWarning *LastWarning  // the client library's most recent warning

	// ConfigFailed converts an error in the settings, such as an unreadable certificate, to the
	// error that the Connector returns.
	ConfigFailed func(err error) error
	// ConnectFailed does the same for a failure to connect or log in. Its arguments are the
	// Connector or copy that made the attempt, the error, and the timeout that applied to the
	// attempt.
	ConnectFailed func(from *Connector, err error, timeout time.Duration) error
	// Connected, if not nil, checks each new client. Its error is returned unchanged.
	Connected func(*clientv3.Client) error

	interceptor grpc.UnaryClientInterceptor // may be nil; see PerEndpoint
}

// Connect returns a client for the endpoints in Spec. The caller must close it.
func (c *Connector) Connect() (*clientv3.Client, error) {
	return c.Dial(c.Logger.Named("etcd-client"), c.Spec.Endpoints...)
}

// Dial returns a client for the given endpoints that logs to log. The caller must close it.
func (c *Connector) Dial(log *zap.Logger, endpoints ...string) (*clientv3.Client, error) {
	spec := c.Spec.Clone()
	spec.Endpoints = endpoints
	cfg, err := newClientConfig(spec, c.Logger)
	if err != nil {
		return nil, c.ConfigFailed(err)
	}
	cfg.Logger = log
	if dialer := c.GRPCDialer(endpoints); dialer != nil {
		cfg.DialOptions = append(cfg.DialOptions, dialer)
	}
	if c.interceptor != nil {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(c.interceptor))
	}
	client, err := Connect(*cfg)
	if err != nil {
		// connecting includes the login, which --dial-timeout limits
		return nil, c.ConnectFailed(c, explainPassword(err, spec.Auth), spec.DialTimeout)
	}
	if c.Connected != nil {
		if err := c.Connected(client); err != nil {
			client.Close()
			return nil, err
		}
	}
	return client, nil
}

// CheckFiles verifies that the files of --cert, --key and --cacert can be loaded. Dial checks them
// too, but commands that query several endpoints would report its error as a failure of one
// endpoint.
func (c *Connector) CheckFiles() error {
	if _, err := newClientConfig(c.Spec, c.Logger); err != nil {
		return c.ConfigFailed(err)
	}
	return nil
}

// Context returns a context with the command timeout. Call it after all user input has been read,
// so that typing does not count against the timeout.
func (c *Connector) Context() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), c.Timeout)
}

// AwaitConnection waits until a client has connected or has failed to connect to every endpoint,
// for at most the command timeout. Call it before a request without a deadline, for which the
// client library would silently wait forever.
func (c *Connector) AwaitConnection(client *clientv3.Client) error {
	ctx, cancel := c.Context()
	defer cancel()
	conn := client.ActiveConnection()
	conn.Connect()
	state := conn.GetState()
	for state == connectivity.Idle || state == connectivity.Connecting {
		if !conn.WaitForStateChange(ctx, state) {
			return ctx.Err()
		}
		state = conn.GetState()
	}
	return c.ConnectionError(client)
}

// ConnectionError returns the reason why a client cannot connect to any endpoint, and records it for
// hints. It returns nil if the connection is not in a failed state.
func (c *Connector) ConnectionError(client *clientv3.Client) error {
	conn := client.ActiveConnection()
	if conn.GetState() != connectivity.TransientFailure {
		return nil
	}
	// gRPC reveals the reason only to a request that fails fast.
	ctx, cancel := c.Context()
	defer cancel()
	_, err := pb.NewWatchClient(conn).Watch(ctx, grpc.WaitForReady(false))
	if err == nil {
		return nil
	}
	err = errors.New(status.Convert(err).Message())
	c.LastWarning.Record(err)
	return err
}

// Discover returns the client endpoints in a domain's SRV records. name is the optional suffix of
// the service name. Unless insecure is set, endpoints without TLS are left out and returned as the
// second result.
func Discover(domain, name string, insecure bool) (found, ignored []string, err error) {
	records, err := srv.GetClient("etcd-client", domain, name)
	if err != nil {
		return nil, nil, err
	}
	for _, e := range records.Endpoints {
		if strings.Contains(e, "://.:") { // the target "." means that the service is not available (RFC 2782)
			continue
		}
		if !insecure && strings.HasPrefix(e, "http://") {
			ignored = append(ignored, e)
			continue
		}
		found = append(found, e)
	}
	return found, ignored, nil
}

// LastWarning is a zapcore.Core that records the error of the most recent warning and writes
// nothing.
type LastWarning struct {
	zapcore.Core
	mu   sync.Mutex
	text string
}

// Enabled implements zapcore.Core.
func (l *LastWarning) Enabled(level zapcore.Level) bool { return level >= zapcore.WarnLevel }

// With implements zapcore.Core.
func (l *LastWarning) With([]zapcore.Field) zapcore.Core { return l }

// Check implements zapcore.Core.
func (l *LastWarning) Check(e zapcore.Entry, checked *zapcore.CheckedEntry) *zapcore.CheckedEntry {
	if l.Enabled(e.Level) {
		return checked.AddCore(e, l)
	}
	return checked
}

// Write implements zapcore.Core.
func (l *LastWarning) Write(_ zapcore.Entry, fields []zapcore.Field) error {
	for _, f := range fields {
		if err, ok := f.Interface.(error); ok && f.Type == zapcore.ErrorType {
			l.Record(err)
		}
	}
	return nil
}

// Record stores err as the most recent warning.
func (l *LastWarning) Record(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.text = err.Error()
}

// String returns the text of the most recent warning's error, or "" if there is none.
func (l *LastWarning) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text
}

// CertificateError returns why a server's certificate was rejected, if the most recent warning is about that.
func (l *LastWarning) CertificateError() string {
	return strings.TrimSuffix(doctor.Unverified.Detail(l.String()), `"`)
}

// CertificateExpiry is like CertificateError, but only for a certificate that has expired or is not yet valid.
// l may be nil.
func (l *LastWarning) CertificateExpiry() string {
	if l == nil || !doctor.Expired.In(l.CertificateError()) {
		return ""
	}
	return l.CertificateError()
}
