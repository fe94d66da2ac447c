package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// subject is a server to be measured: a binary and the name of its column.
type subject struct {
	Name    string `json:"name"`
	SHA256  string `json:"sha256,omitempty"`
	Version string `json:"version"`

	path  string
	flags []string // more flags for a member

	// commandLine is set for a server that does not take a member's flags.
	commandLine func(p *process, profiling bool) []string
}

// with returns the subject with more flags.
func (s *subject) with(flags ...string) *subject {
	other := *s
	other.flags = slices.Concat(s.flags, flags)
	return &other
}

// process is a subject's server, on loopback.
type process struct {
	*oracle.Server
	subject *subject
	role    string // in the names of profiles; empty for a single member
	dir     string // holds the data and the server's log
	addr    string // where clients connect
	secure  string // and over TLS, to gRPC and HTTP on one port; empty for members of clusters without TLS

	tlsFlags []string // name its certificates; without them, it generates self-signed ones
}

// newProcess returns a single member that is not launched yet. dir may hold data from an earlier start.
func (s *subject) newProcess(name, dir string) (*process, error) {
	server, err := oracle.NewServer(oracle.Binary{Name: s.Name, Path: s.path}, oracle.Options{Name: name}, dir)
	if err != nil {
		return nil, err
	}
	return &process{Server: server, subject: s, dir: dir, addr: strings.TrimPrefix(server.ClientURL, "http://")}, nil
}

// addTLSPort gives the process a second client port, with TLS.
func (p *process) addTLSPort() (err error) {
	p.secure, err = testkit.ReserveAddress()
	p.SecondClientURL = "https://" + p.secure
	return err
}

// peerAddr is where other members connect, if they use no TLS.
func (p *process) peerAddr() string { return strings.TrimPrefix(p.PeerURL, "http://") }

// start executes the subject as a single member. It returns at once; see ready.
func (s *subject) start(dir string, profiling bool) (*process, error) {
	p, err := s.newProcess("bench", dir)
	if err != nil {
		return nil, err
	}
	if err := p.addTLSPort(); err != nil {
		return nil, err
	}
	return p, p.launch(profiling)
}

// serve is like start for a new directory, but waits until the process is ready.
func (s *subject) serve(ctx context.Context, dir string, profiling bool) (*process, error) {
	p, err := s.start(dir, profiling)
	if err != nil {
		return nil, err
	}
	if _, err := p.ready(ctx, small.key(0)); err != nil {
		p.Kill()
		return nil, err
	}
	return p, nil
}

// launch executes the process's subject, for the first time or after it has ended.
func (p *process) launch(profiling bool) error {
	p.configure(profiling)
	return p.Exec()
}

// configure completes the command line.
func (p *process) configure(profiling bool) {
	if p.subject.commandLine != nil {
		p.Proxy = oracle.ByFile
		p.Args = p.subject.commandLine(p, profiling)
		return
	}
	const quota = 8 << 30 // the default would end the fill of a million keys
	p.Args = []string{fmt.Sprintf("--quota-backend-bytes=%d", int64(quota))}
	p.Args = append(p.Args, p.tlsFlags...)
	if p.tlsFlags == nil && p.secure != "" {
		p.Args = append(p.Args, "--auto-tls")
	}
	if p.tlsFlags == nil && strings.HasPrefix(p.PeerURL, "https://") {
		p.Args = append(p.Args, "--peer-auto-tls")
	}
	if profiling {
		p.Args = append(p.Args, "--enable-pprof")
	}
	p.Args = append(p.Args, p.subject.flags...)
}

// ready waits until the process answers a linearizable Range of key, and
// returns the time since it was executed.
func (p *process) ready(ctx context.Context, key []byte) (time.Duration, error) {
	return p.readyWithin(ctx, 3*time.Minute, key)
}

// readyWithin is ready with a timeout of the caller's choice.
func (p *process) readyWithin(ctx context.Context, timeout time.Duration, key []byte) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := dial(p.addr)
	if err != nil {
		return 0, err
	}
	defer func() { _ = conn.Close() }()
	get := request{appendRange(nil, key, nil, 0, false)}
	return p.await(ctx, 2*time.Millisecond, func(ctx context.Context) error { return conn.Invoke(ctx, methodRange, &get, &reply{}) })
}

// await calls ready at a constant interval until it succeeds, and returns the time since the process was executed.
func (p *process) await(ctx context.Context, interval time.Duration, ready func(context.Context) error) (time.Duration, error) {
	if err := p.Await(ctx, interval, interval, ready); err != nil {
		return 0, errors.Join(err, ctx.Err(), p.alive())
	}
	return p.Age(), nil
}

// alive returns an error with the end of the log if the process has exited.
func (p *process) alive() error {
	if p.Running() {
		return nil
	}
	return fmt.Errorf("%s %s exited unexpectedly; its log ends:\n%s", p.subject.Name, p.Name, p.LogTail(15))
}

// stop sends SIGTERM and returns how long the process took to exit. After a minute, it kills the process and returns
// an error.
func (p *process) stop() (time.Duration, error) {
	if err := p.alive(); err != nil {
		return 0, err
	}
	defer p.Kill()
	at := time.Now()
	_, err := p.Terminate(time.Minute)
	return time.Since(at), err
}
