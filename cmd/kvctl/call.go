package main

import (
	"context"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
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

// runInSession adapts a command to cobra. It suits commands that take no arguments and create their
// own clients, if they need any.
func (p *program) runInSession(do func(*session, *cobra.Command) error, views ...view) func(*cobra.Command, []string) {
	return p.run(func(p *program, cmd *cobra.Command, args []string) error {
		if err := noArguments(cmd.Name(), args); err != nil {
			return err
		}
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
