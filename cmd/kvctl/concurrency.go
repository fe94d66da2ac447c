package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"syscall"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"kvd/cmd/internal/cli"
)

// defaultTTL is the lease of a lock or candidacy, in seconds, if no valid one was given.
const defaultTTL = 60

// withLease grants the lease of a lock or candidacy, and renews it while do runs; a signal ends the context of do.
// It fails at once if the cluster does not answer; the library would wait forever.
func withLease(p *program, cmd *cobra.Command, ttl int, answers []answer, do func(context.Context, *session, *concurrency.Session) error) error {
	s, c, err := p.open(cmd, answers...)
	if err != nil {
		return err
	}
	defer closeClient(c)
	ctx, stop := cli.InterruptContext()
	defer stop()
	if ttl <= 0 {
		ttl = defaultTTL
	}
	granting, cancel := s.context()
	defer cancel()
	lease, err := c.Grant(granting, int64(ttl))
	if err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	held, err := concurrency.NewSession(c, concurrency.WithTTL(ttl), concurrency.WithLease(lease.ID))
	if err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	defer held.Close() //nolint:errcheck // the lease ends by itself, too
	return do(ctx, s, held)
}

func newLockCommand(p *program) *cobra.Command {
	var ttl int
	cmd := &cobra.Command{
		Use:   "lock <lockname> [exec-command arg1 arg2 ...]",
		Short: "Holds a named lock",
		Long: `Waits for a named lock and holds it until interrupted, or, with a command, for as
long as that runs. The key of the lock is printed once it is held; a command
finds it in KVD_LOCK_KEY, its revision in KVD_LOCK_REV (and both under ETCD_ for
KVD_). The exit code is the command's.

$ kvctl lock nightly -- ./backup.sh --all

Should kvctl be killed or lose the cluster, the lock is free after --ttl seconds.`,
		GroupID: groupLocks,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runLock(p, cmd, args, ttl) }),
	}
	cmd.Flags().IntVar(&ttl, "ttl", 10, "seconds after which a holder that is not heard of loses the lock")
	return cmd
}

func runLock(p *program, cmd *cobra.Command, args []string, ttl int) error {
	if len(args) == 0 {
		return cli.Failf(cli.ExitBadArgs, "lock takes a lock name argument and an optional command to execute")
	}
	var answers []answer
	if len(args) == 1 { // where a command runs, nothing is printed
		answers = append(answers, getAnswer{})
	}
	return withLease(p, cmd, ttl, answers, func(ctx context.Context, s *session, held *concurrency.Session) error {
		c := held.Client()
		m := concurrency.NewMutex(held, args[0])
		if err := m.Lock(ctx); err != nil {
			return s.clusterError(cli.ExitError, err)
		}
		unlock := func(ctx context.Context, _ *clientv3.Client) error { return m.Unlock(ctx) }
		if len(args) > 1 {
			err := runUnderLock(s, held, m, args[1:])
			return errors.Join(err, s.callWith(c, unlock))
		}
		if err := printHeldKey(ctx, s, c, m.Key(), "lock lost on init"); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return s.callWith(c, unlock)
		case <-held.Done():
			return cli.Failf(cli.ExitError, "session expired")
		}
	})
}

// printHeldKey prints the pair whose key is held.
func printHeldKey(ctx context.Context, s *session, c *clientv3.Client, key, lost string) error {
	resp, err := c.Get(ctx, key)
	if err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	if len(resp.Kvs) == 0 {
		return cli.Fail(cli.ExitError, errors.New(lost))
	}
	return s.print(getAnswer{RangeResponse: (*pb.RangeResponse)(resp)})
}

// runUnderLock runs a command while the lock is held. The command receives Ctrl-C itself;
// SIGTERM was sent to us alone and is passed on.
func runUnderLock(s *session, held *concurrency.Session, m *concurrency.Mutex, command []string) error {
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Env = lockEnviron(s.environ, m.Key(), m.Header().GetRevision())
	cmd.Stdout, cmd.Stderr = s.out, s.errs
	if err := cmd.Start(); err != nil {
		return cli.Fail(cli.ExitError, err)
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, syscall.SIGTERM)
	defer signal.Stop(terminated)
	lost := held.Done()
	for {
		select {
		case err := <-ended:
			return commandFailure(err)
		case <-terminated:
			_ = cmd.Process.Signal(syscall.SIGTERM) // it may have ended
		case <-lost:
			lost = nil
			fmt.Fprintln(s.errs, "Warning: the lock is lost while the command runs: its lease has ended, and somebody else may hold it")
		}
	}
}

// lockEnviron returns the environment of a command that runs under a lock. The last value
// of a variable counts: a surrounding lock may have set its own key.
func lockEnviron(environ []string, key string, rev int64) []string {
	all := slices.Clone(environ)
	for _, prefix := range []string{"ETCD_LOCK_", "KVD_LOCK_"} {
		all = append(all, prefix+"KEY="+key, fmt.Sprintf("%sREV=%d", prefix, rev))
	}
	return all
}

// commandFailure returns how a command ended as an error with the same exit code.
func commandFailure(err error) error {
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return cli.Fail(exit.ExitCode()&0xff, err) // 255 if a signal ended it
	}
	return err
}

func newElectCommand(p *program) *cobra.Command {
	var listen bool
	cmd := &cobra.Command{
		Use:   "elect <election-name> [proposal]",
		Short: "Stands in an election, or watches one",
		Long: `Stands in an election with a proposal (a name or an address, say), prints its key
once it has won, and holds the office until interrupted. With -l it prints each
winner instead.

$ kvctl elect primary 10.0.0.1:8080
$ kvctl elect -l primary`,
		GroupID: groupLocks,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runElect(p, cmd, args, listen) }),
	}
	cmd.Flags().BoolVarP(&listen, "listen", "l", false, "do not stand, print who wins")
	return cmd
}

func runElect(p *program, cmd *cobra.Command, args []string, listen bool) error {
	switch {
	case len(args) != 1 && len(args) != 2:
		return cli.Failf(cli.ExitBadArgs, "elect takes one election name argument and an optional proposal argument")
	case len(args) == 1 && !listen:
		return cli.Failf(cli.ExitBadArgs, "no proposal argument but -l not set")
	case len(args) == 2 && listen:
		return cli.Failf(cli.ExitBadArgs, "proposal given but -l is set")
	}
	return withLease(p, cmd, defaultTTL, []answer{getAnswer{}}, func(ctx context.Context, s *session, held *concurrency.Session) error {
		c := held.Client()
		e := concurrency.NewElection(held, args[0])
		if listen {
			return observeElection(ctx, s, e)
		}
		if err := e.Campaign(ctx, args[1]); err != nil {
			return s.clusterError(cli.ExitError, err)
		}
		if err := printHeldKey(ctx, s, c, e.Key(), "elect: office lost on init"); err != nil {
			return err
		}
		select {
		case <-held.Done():
			return cli.Failf(cli.ExitError, "elect: session expired")
		case <-ctx.Done():
		}
		return s.callWith(c, func(ctx context.Context, _ *clientv3.Client) error { return e.Resign(ctx) })
	})
}

// observeElection prints each winner until ctx ends.
func observeElection(ctx context.Context, s *session, e *concurrency.Election) error {
	for resp := range e.Observe(ctx) {
		if err := s.print(getAnswer{RangeResponse: (*pb.RangeResponse)(resp)}); err != nil {
			return err
		}
	}
	if ctx.Err() == nil {
		return cli.Failf(cli.ExitError, "elect: observer lost")
	}
	return nil
}
