// Package oracle builds the binaries that the tests compare: etcd 3.7.5 and its tools as the reference, and kvd and
// kvctl. It runs either server as a separate process, on loopback or in a Network.
//
// The tests, not this package, define the expected responses. Only tests and the benchmark may use it.
package oracle

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// Version is the version of the reference etcd.
const Version = member.EtcdVersion

// ReadyTimeout bounds how long Start waits for a server to become ready.
const ReadyTimeout = testkit.Timeout

// Options configure a server. The comments give the defaults for zero fields.
type Options struct {
	Name      string   // default: m1
	DataDir   string   // default: a temporary directory
	ClientURL string   // default: http://127.0.0.1:<free port>
	PeerURL   string   // default: http://127.0.0.1:<free port>
	Token     string   // the cluster token; default for a Member: kvd-test
	Cluster   string   // name=peerURL,… of all initial members; default: only this member
	Existing  bool     // it joins a running cluster
	Learner   bool     // it joins without a vote; such a member is never ready, only live
	Args      []string // more flags, after the ones above
	Env       []string // more variables, NAME=value

	// SecondClientURL is another URL at which the server listens for clients. It is not advertised.
	SecondClientURL string

	// MetricsURL, if set, is a port for Probe and Metric, which responds also while the server has not caught up.
	MetricsURL string

	// Wrapper is an optional command that runs the server, for example in another network namespace. It gets the
	// server's command line as arguments, and must exec it.
	Wrapper []string

	// Spawn starts the server's process, for example from a thread with a seccomp filter to inherit. The default is
	// (*exec.Cmd).Start.
	Spawn func(*exec.Cmd) error

	// Connect opens a connection to a client port that this process cannot reach directly. The default is a plain
	// dial.
	Connect func(ctx context.Context, address string) (net.Conn, error)

	// TLS is the client configuration with which Get and Dial connect to an https ClientURL. The
	// default is plaintext.
	TLS *tls.Config

	// Proxy makes the server a proxy for the cluster that Cluster or Args name. It is "on", "readonly" or ByFile. A
	// proxy has no peer URL.
	Proxy string

	listen string // where the server itself listens for clients; default: ClientURL
}

// ByFile is the value of Options.Proxy that makes Args the whole command line, for example to name a configuration
// file.
const ByFile = "by the file"

// setDefaults fills in the options that the caller has not set, except Token and DataDir.
func (o *Options) setDefaults() error {
	o.Name = cmp.Or(o.Name, memberName(0))
	if o.Spawn == nil {
		o.Spawn = (*exec.Cmd).Start
	}
	if o.Connect == nil {
		o.Connect = func(ctx context.Context, address string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}
	}
	for _, url := range []*string{&o.ClientURL, &o.PeerURL} {
		if *url == "" {
			address, err := testkit.ReserveAddress()
			if err != nil {
				return err
			}
			*url = "http://" + address
		}
	}
	o.listen = o.ClientURL
	if o.Cluster == "" && o.Proxy == "" {
		o.Cluster = o.Name + "=" + o.PeerURL
	}
	return nil
}

// Flags returns the command line. It works for both servers, because kvd accepts etcd's flags.
func (o *Options) Flags() []string {
	if o.Proxy == ByFile {
		return o.Args
	}
	if o.Proxy != "" {
		flags := []string{"--proxy", o.Proxy, "--data-dir", o.DataDir, "--listen-client-urls", o.ClientURL}
		if o.Cluster != "" {
			flags = append(flags, "--initial-cluster", o.Cluster)
		}
		return append(flags, o.Args...)
	}
	state := "new"
	if o.Existing {
		state = "existing"
	}
	listen := o.listen
	if o.SecondClientURL != "" {
		listen += "," + o.SecondClientURL
	}
	flags := []string{
		"--name", o.Name,
		"--data-dir", o.DataDir,
		"--listen-client-urls", listen,
		"--advertise-client-urls", o.ClientURL,
		"--listen-peer-urls", o.PeerURL,
		"--initial-advertise-peer-urls", o.PeerURL,
		"--initial-cluster", o.Cluster,
		"--initial-cluster-state", state,
	}
	if o.MetricsURL != "" {
		flags = append(flags, "--listen-metrics-urls", o.MetricsURL)
	}
	if o.Token != "" {
		flags = append(flags, "--initial-cluster-token", o.Token)
	}
	return append(flags, o.Args...)
}

// Start starts a server and returns when it is ready. The server is killed when the test ends, and its log is
// printed if the test fails.
func Start(t testing.TB, bin Binary, o Options) *Member {
	t.Helper()
	m := testkit.Value(TryStart(t, bin, o))(t)
	return m
}

// TryStart is like Start, but may be called from any goroutine. If an address is in use, it retries once, with new
// addresses unless the caller has chosen them.
func TryStart(t testing.TB, bin Binary, o Options) (*Member, error) {
	t.Helper()
	for mayRetry := true; ; mayRetry = false {
		m, err := launch(t, bin, o)
		if err != nil {
			return nil, err
		}
		if err = m.Ready(ReadyTimeout); err == nil {
			return m, nil
		}
		if !mayRetry || !strings.Contains(m.Log(), syscall.EADDRINUSE.Error()) {
			return nil, err
		}
		m.Kill()
		o.DataDir = m.DataDir
	}
}
