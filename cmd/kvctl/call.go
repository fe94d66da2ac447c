package main

import (
	"context"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
)

// request is what a command does with the cluster, within the time limit of ctx.
type request func(ctx context.Context, c *clientv3.Client) error

// callAndPrint is what most commands do: it connects, makes a request and prints the answer.
func callAndPrint[A answer](p *program, cmd *cobra.Command, do func(context.Context, *clientv3.Client) (A, error)) error {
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

// call is callAndPrint for a command that prints by itself; answers are as for prepare.
func (p *program) call(cmd *cobra.Command, do request, answers ...answer) error {
	s, err := p.prepare(cmd, answers...)
	if err != nil {
		return err
	}
	return s.call(do)
}

// call connects to the session's endpoints for one request.
func (s *session) call(do request) error {
	c, err := s.connect()
	if err != nil {
		return err
	}
	defer closeClient(c)
	return s.callWith(c, do)
}

// callWith gives a request its time limit, and its error a hint and an exit code unless it has them.
func (s *session) callWith(c *clientv3.Client, do request) error {
	ctx, cancel := s.context()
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

// withExitCode returns an error with the exit code that etcdctl has for it; nil for nil.
func withExitCode(code int, err error) error {
	if err == nil {
		return nil
	}
	e := *cli.AsError(err)
	e.Code = code
	return &e
}

// runInSession adapts a command without arguments that needs no client, or several, to cobra.
func (p *program) runInSession(do func(*session, *cobra.Command) error, answers ...answer) func(*cobra.Command, []string) {
	return p.run(func(p *program, cmd *cobra.Command, args []string) error {
		if err := noArguments(cmd.Name(), args); err != nil {
			return err
		}
		s, err := p.prepare(cmd, answers...)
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
