package main

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/doctor"
)

// request is the work that a command does with a client. ctx carries the command timeout.
type request func(ctx context.Context, c *clientv3.Client) error

// callAndPrint connects to the cluster, runs do and prints its result. Most commands consist of one
// such call.
func callAndPrint[A view](p *program, cmd *cobra.Command, do func(context.Context, *clientv3.Client) (A, error)) error {
	var a A
	err := p.call(cmd, func(ctx context.Context, c *clientv3.Client) (err error) {
		a, err = do(ctx, c)
		return err
	}, a)
	if err != nil {
		return err
	}
	return p.print(a)
}

// call is like callAndPrint, but the command prints its own output. See prepare for views.
func (p *program) call(cmd *cobra.Command, do request, views ...view) error {
	s, err := p.prepare(cmd, views...)
	if err != nil {
		return err
	}
	return s.call(do)
}

// call connects to the session's endpoints, runs do and closes the client.
func (s *session) call(do request) error {
	c, err := s.Connect()
	if err != nil {
		return err
	}
	defer closeClient(c)
	return s.callWith(c, do)
}

// callWith runs do with the command timeout. If the error has no exit code or hint, callWith adds
// them.
func (s *session) callWith(c *clientv3.Client, do request) error {
	ctx, cancel := s.Context()
	defer cancel()
	err := do(ctx, c)
	if err == nil {
		return nil
	}
	e := *cli.AsError(err)
	if e.Hint == "" && (e.Code == cli.ExitError || e.Code == cli.ExitBadConnection) {
		e.Hint = s.hint(err)
	}
	return &e
}

// withExitCode sets the exit code of err, where etcdctl uses a specific one. It returns nil if err
// is nil.
func withExitCode(code int, err error) error {
	if err == nil {
		return nil
	}
	e := *cli.AsError(err)
	e.Code = code
	return &e
}

// runInSession adapts a command to cobra. It suits commands that need no checks before prepare, and
// create their own clients, if they need any.
func (p *program) runInSession(do func(*session, *cobra.Command) error, views ...view) func(*cobra.Command, []string) {
	return p.run(func(p *program, cmd *cobra.Command, _ []string) error {
		s, err := p.prepare(cmd, views...)
		if err != nil {
			return err
		}
		return do(s, cmd)
	})
}

func noArguments(what string, args []string) error {
	if len(args) != 0 {
		return cli.Failf(cli.ExitBadArgs, "%s command does not accept any arguments", what)
	}
	return nil
}

// monitor runs a long request to one endpoint, and reports on standard error what it is waiting for.
// A download must copy its bytes to the monitor.
func (s *session) monitor(ctx context.Context, endpoint string, do func(context.Context, *doctor.Monitor) error) error {
	probes, err := s.Dial(zap.NewNop(), endpoint) // a separate client, so that failed probes are not logged
	if err != nil {
		return err
	}
	defer closeClient(probes)
	m := &doctor.Monitor{OnlyProblems: s.terminal, Notify: func(elapsed time.Duration, why string) {
		if s.terminal {
			fmt.Fprint(s.errs, progress.EraseLine) // of the progress bar
		}
		s.warnf("Waiting for %s after %s: %s\n", endpoint, elapsed, why)
	}}
	return m.Run(ctx, probes, func(ctx context.Context) error { return do(ctx, m) })
}

// reportWaiting prints a warning if c cannot reach any endpoint. Commands that may start before the
// cluster does call it and then keep waiting.
func (s *session) reportWaiting(c *clientv3.Client) {
	why := s.AwaitConnection(c)
	if why == nil {
		return
	}
	s.warnf("Waiting for %s (%v)\n", s.endpointList(), why)
	s.printHint(s.hint(why))
}

// streamFailed is like clusterError, for errors of streaming requests. The client library does not
// log why a stream failed to connect, so streamFailed finds the cause for the hint.
func (s *session) streamFailed(c *clientv3.Client, code int, err error) error {
	_ = s.ConnectionError(c) // records the cause for the hint
	return s.clusterError(code, err)
}
