package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/logutil"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"google.golang.org/grpc/grpclog"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/health/remedy"
)

// session combines a program with the connector for one cluster, and adds exit codes and hints to
// the cluster's errors. A command calls prepare to get a session after it has validated its
// arguments.
type session struct {
	*program
	apiclient.Connector
}

// newSession returns a session whose connection settings the caller must fill in.
func newSession(p *program) *session {
	return &session{p, apiclient.Connector{
		Transport:    apiclient.Transport{Local: p.member},
		Timeout:      p.globals.commandTimeout,
		ConfigFailed: func(err error) error { return cli.Fail(cli.ExitBadArgs, err) },
		ConnectFailed: func(from *apiclient.Connector, err error, timeout time.Duration) error {
			hint := (&session{p, *from}).hintForTimeout(err, "dial-timeout", timeout)
			if errors.Is(err, rpctypes.ErrAuthFailed) && p.data != nil && p.data.password != "" {
				hint += "; the password was read from the first line of standard input, so if that line is data, set KVCTL_PASSWORD"
			}
			return &cli.Error{Code: cli.ExitBadConnection, Err: err, Hint: hint}
		},
		Connected: p.checkPasswordWasNotData,
	}}
}

// checkPasswordWasNotData fails if the password may have been the first line of the data, and the cluster has
// not checked it. A cluster without authentication accepts any password, so a line of data would be lost.
func (p *program) checkPasswordWasNotData(c *clientv3.Client) error {
	if p.data == nil || c.Username == "" || c.Password != p.data.password || !p.data.passwordMayBeData() {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), p.globals.commandTimeout)
	defer cancel()
	if _, err := c.Authenticate(ctx, c.Username, c.Password); err != nil {
		return cli.Failf(cli.ExitBadArgs, "cannot confirm that the first line of standard input is the password, and not data: %w; "+
			"omit the user, or set KVCTL_PASSWORD", err)
	}
	return nil
}

// prepare reads the environment and the global flags and returns a session. It rejects surplus
// arguments and paths that the shell did not expand.
//
// views are the types that the command will print. If one does not support the output format,
// prepare fails before any request is sent. For example, "put -w table" does not write the key.
func (p *program) prepare(cmd *cobra.Command, views ...view) (*session, error) {
	inherited := cmd.InheritedFlags()
	unknown, err := fromEnvironment(inherited, p.environ)
	if err != nil {
		return nil, err
	}
	args := cmd.Flags().Args()
	if err := cmp.Or(cli.CheckArguments(cmd, args), cli.CheckPaths(cmd, args, p.getenv), p.applyContext(inherited)); err != nil {
		return nil, err
	}
	s := newSession(p)
	s.Logger, s.LastWarning = p.newLogger()
	p.warnUnknownVariables(s.Logger, unknown)
	p.logGRPC(inherited)

	s.UseLocal = p.member.Dir != "" && wantsLocalMember(inherited)

	if err := p.globals.check(cmd.Flags()); err != nil {
		return nil, err
	}
	for _, a := range views {
		if err := supports(p.globals.format, a); err != nil {
			return nil, err
		}
	}
	s.Spec, err = p.connectionSpec()
	if err != nil {
		return nil, err
	}
	_, namesSocket := s.GivenSocket()
	p.mayNameOtherCluster = !namesSocket && slices.ContainsFunc([]string{contextFlag, "endpoints", "discovery-srv"}, inherited.Changed)
	if p.mayNameOtherCluster {
		p.shell.Supervisor = remedy.Systemd // Those members need not run in containers.
	}
	p.hasExpiredCertificate = p.checkOwnCertificate(time.Now())
	return s, nil
}

// open calls prepare and connects a client, for commands that make several requests.
func (p *program) open(cmd *cobra.Command, views ...view) (*session, *clientv3.Client, error) {
	s, err := p.prepare(cmd, views...)
	if err != nil {
		return nil, nil, err
	}
	c, err := s.Connect()
	return s, c, err
}

// isFatal reports whether an error from one endpoint should abort a command that queries several.
// That is the case for a dial error that would recur at every endpoint, such as a wrong password.
// Other errors affect only one endpoint, which may be down or may be a learner that rejects logins.
func isFatal(err error, endpoints []string) bool {
	var dialErr *cli.Error
	return errors.As(err, &dialErr) && (len(endpoints) == 1 || dialErr.Code == cli.ExitBadArgs || errors.Is(err, rpctypes.ErrAuthFailed))
}

// withEndpoints returns a copy of the session with different endpoints, so that hints name the
// endpoints that failed.
func (s *session) withEndpoints(endpoints []string) *session {
	other := *s
	other.Spec = s.Spec.Clone()
	other.Spec.Endpoints = endpoints
	return &other
}

// silenceLog discards the client library's log output, for commands that report errors in their own
// output. It modifies s and returns it.
func (s *session) silenceLog() *session {
	s.Logger = zap.New(s.LastWarning)
	s.silencedWarning = s.LastWarning
	return s
}

// closeClient closes c and ignores the error, which cannot affect the command's result.
func closeClient(c *clientv3.Client) { _ = c.Close() }

// longContext returns a context for a long-running request to one endpoint. The context has a
// deadline only if --command-timeout is set explicitly. Otherwise longContext first checks that the
// endpoint is reachable, because the client library would silently wait forever.
func (s *session) longContext(cmd *cobra.Command, endpoint string) (context.Context, context.CancelFunc, error) {
	ctx, cancel := s.Context()
	if cmd.Flags().Changed("command-timeout") {
		return ctx, cancel, nil
	}
	defer cancel()
	if err := s.CheckReachable(ctx, endpoint); err != nil {
		return nil, nil, err
	}
	ctx, cancel = context.WithCancel(context.Background())
	return ctx, cancel, nil
}

// clusterError adds an exit code and a hint to an error from the cluster.
func (s *session) clusterError(code int, err error) error {
	return &cli.Error{Code: code, Err: err, Hint: s.hint(err)}
}

func (g *globals) check(fs *pflag.FlagSet) error {
	for _, name := range []string{"cert", "key", "cacert"} {
		if f := fs.Lookup(name); f.Changed && f.Value.String() == "" {
			return cli.Failf(cli.ExitBadArgs, "empty string is passed to --%s option", name)
		}
	}
	if !slices.Contains(cli.Formats(), g.format) {
		return cli.Fail(cli.ExitBadFeature, errors.New("unsupported output format"))
	}
	return nil
}

// connectionSpec builds the endpoints, TLS settings and credentials from the global flags.
func (p *program) connectionSpec() (*clientv3.ConfigSpec, error) {
	g := &p.globals
	endpoints, err := p.findEndpoints()
	if err != nil {
		return nil, cli.Fail(cli.ExitError, err)
	}
	spec := &clientv3.ConfigSpec{
		Endpoints:          endpoints,
		DialTimeout:        g.dialTimeout,
		KeepAliveTime:      g.keepaliveTime,
		KeepAliveTimeout:   g.keepaliveWait,
		MaxCallSendMsgSize: g.maxRequestBytes,
		MaxCallRecvMsgSize: g.maxRecvBytes,
		Secure: &clientv3.SecureConfig{
			Cert: g.cert, Key: g.key, Cacert: g.cacert,
			InsecureTransport:  g.insecureTransport,
			InsecureSkipVerify: g.skipVerify,
		},
	}
	if !g.insecureDiscovery {
		spec.Secure.ServerName = g.srvDomain
	}
	if g.token != "" {
		spec.Auth = &clientv3.AuthConfig{Token: g.token}
		return spec, nil
	}
	spec.Auth, err = p.login(g.user, g.password, "Password: ")
	return spec, err
}

// login returns the credentials from a pair of user and password flags, or nil if user is empty. It
// prompts for the password if neither flag contains one.
func (p *program) login(user, password, prompt string) (*clientv3.AuthConfig, error) {
	if user == "" {
		return nil, nil
	}
	given := password != ""
	if !given {
		user, password, given = strings.Cut(user, ":")
	}
	if !given {
		var err error
		if password, err = p.askPassword(prompt); err != nil {
			return nil, cli.Fail(cli.ExitError, err)
		}
	}
	return &clientv3.AuthConfig{Username: user, Password: password}, nil
}

// findEndpoints returns the endpoints found by DNS discovery or, if there are none, those of
// --endpoints.
func (p *program) findEndpoints() ([]string, error) {
	g := &p.globals
	var found []string
	if g.srvDomain != "" {
		discovered, ignored, err := apiclient.Discover(g.srvDomain, g.srvName, g.insecureDiscovery)
		if err != nil {
			return nil, err
		}
		for _, e := range ignored {
			fmt.Fprintf(p.errs, "ignoring discovered insecure endpoint %q\n", e)
		}
		found = discovered
	}
	if len(found) == 0 {
		for _, e := range g.endpoints {
			if e = strings.TrimSpace(e); e != "" { // a generated list may end with a comma
				found = append(found, e)
			}
		}
	}
	return found, nil
}

// logGRPC configures gRPC's logger. By default it logs only errors. With --debug it logs
// everything, and logGRPC prints the global flags in the form of environment variables.
func (p *program) logGRPC(fs *pflag.FlagSet) {
	if !p.globals.debug {
		p.grpcLog(grpclog.NewLoggerV2(io.Discard, io.Discard, p.errs))
		return
	}
	p.grpcLog(grpclog.NewLoggerV2WithVerbosity(p.errs, p.errs, p.errs, 4))
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name != contextFlag {
			fmt.Fprintf(p.errs, "%s=%s\n", envName(envPrefixes[0], f.Name), redacted(f))
		}
	})
}

// redacted returns a flag's value with passwords and tokens masked.
func redacted(f *pflag.Flag) string {
	value := f.Value.String()
	switch name, _, secret := strings.Cut(value, ":"); {
	case value != "" && (f.Name == "password" || f.Name == "auth-jwt-token"):
		return "***"
	case f.Name == "user" && secret:
		return name + ":***"
	}
	return value
}

// newLogger returns the logger for the client library. For scripts and with --debug, it writes JSON
// lines to standard error, as etcdctl does. Otherwise it discards them. In both cases it records
// the last warning for use in hints.
func (p *program) newLogger() (*zap.Logger, *apiclient.LastWarning) {
	last := &apiclient.LastWarning{Core: zapcore.NewNopCore()}
	if p.terminal && !p.globals.debug {
		return zap.New(last), last
	}
	lines := zapcore.NewCore(
		zapcore.NewJSONEncoder(logutil.DefaultZapLoggerConfig.EncoderConfig),
		zapcore.Lock(zapcore.AddSync(p.errs)),
		clientv3.ClientLogLevel(),
	)
	return zap.New(zapcore.NewTee(lines, last), zap.AddCaller()), last
}

// secretName matches the names of environment variables that may contain a password.
var secretName = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`PAS|PW|USER|TOKEN|SECRET`) })

// warnUnknownVariables warns about environment variables that match no flag. On a terminal it
// ignores ETCDCTL_ variables, because many shell profiles set ETCDCTL_API=3.
func (p *program) warnUnknownVariables(log *zap.Logger, unknown []string) {
	for _, e := range unknown {
		// An unknown variable can still hold a secret: its name may be misspelled, or may refer to
		// a flag that has no variable, such as --dest-password.
		if name, _, _ := strings.Cut(e, "="); secretName().MatchString(name) {
			e = name + "=***"
		}
		log.Warn("unrecognized environment variable", zap.String("environment-variable", e))
		if p.terminal && strings.HasPrefix(e, envPrefixes[0]) {
			fmt.Fprintf(p.errs, "Warning: unrecognized environment variable %s; "+
				"only the flags listed by \"kvctl options\" have variables\n", e)
		}
	}
}
