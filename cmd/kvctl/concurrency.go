package main

import (
	"context"
	"errors"
	"os/exec"
	"sync"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
)

// defaultTTL is the lease TTL, in seconds, for elections and for locks without a positive --ttl.
const defaultTTL = 60

// withLease grants the lease for a lock or election and keeps it alive while do runs. A signal
// cancels the context passed to do.
//
// The lease is granted explicitly so that the command timeout applies. The concurrency package
// would wait forever for an unreachable cluster.
func (p *program) withLease(
	cmd *cobra.Command, ttl int, views []view, do func(context.Context, *session, *concurrency.Session) error,
) error {
	s, c, err := p.open(cmd, views...)
	if err != nil {
		return err
	}
	defer closeClient(c)
	ctx, stop := cli.InterruptContext()
	defer stop()
	if ttl <= 0 {
		ttl = defaultTTL
	}
	granting, cancel := s.Context()
	defer cancel()
	lease, err := c.Grant(granting, int64(ttl))
	if err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	c.Lease = apiclient.HedgedLease{Lease: c.Lease, TTL: time.Duration(lease.TTL) * time.Second}
	held, err := concurrency.NewSession(c, concurrency.WithTTL(ttl), concurrency.WithLease(lease.ID))
	if err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	defer func() { // held.Close would wait a whole TTL for an unreachable cluster, however long that is.
		if held.Ctx().Err() != nil { // The lease has ended, and another holder may have begun.
			return
		}
		held.Orphan()
		revoking, cancel := context.WithTimeout(context.Background(), min(s.Timeout, time.Duration(ttl)*time.Second))
		defer cancel()
		_, _ = c.Revoke(revoking, lease.ID) // If this fails, the lease expires.
	}()
	return do(ctx, s, held)
}

// whileHeld returns a context that is canceled when the key of a lock or election is lost, because its
// lease could not be renewed or the key was deleted. The key existed at the given revision.
func whileHeld(held *concurrency.Session, key string, revision int64) (ctx context.Context, stop func()) {
	ctx, cancel := context.WithCancel(held.Ctx())
	var watching sync.WaitGroup
	watching.Go(func() {
		if apiclient.AwaitDeletion(ctx, held.Client(), key, revision) {
			cancel()
		}
	})
	return ctx, func() {
		cancel()
		watching.Wait()
	}
}

func newLockCommand(p *program) *cobra.Command {
	var ttl int
	cmd := &cobra.Command{
		Use:     "lock <lockname> [exec-command arg1 arg2 ...]",
		Aliases: []string{"lo", "loc"}, // etcdctl's abbreviations, which "locks" would make ambiguous
		Short:   "Acquires a named lock",
		Long: `Acquires a named lock, waiting if necessary. Without a command, kvctl prints the lock's
key and holds the lock until it is interrupted.

With a command, kvctl holds the lock while the command runs and exits with the command's
exit code. The command receives the lock's key in KVD_LOCK_KEY and ETCD_LOCK_KEY, and its
revision in KVD_LOCK_REV and ETCD_LOCK_REV.

$ kvctl lock nightly -- ./backup.sh --all

The lock is lost if its key is deleted, or if kvctl cannot renew it for --ttl seconds. kvctl
then sends SIGTERM to the command and its descendants, kills them after 5 seconds, and
exits with 1. The next holder may start before they have exited. If kvctl is killed, the
command receives SIGTERM, and the lock is released after --ttl seconds.`,
		GroupID: groupLocks,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runLock(p, cmd, args, ttl) }),
	}
	cmd.Flags().IntVar(&ttl, "ttl", 10, "seconds until the lock is released if its holder stops responding")
	return cmd
}

func runLock(p *program, cmd *cobra.Command, args []string, ttl int) error {
	if len(args) == 0 {
		return cli.Failf(cli.ExitBadArgs, "lock takes a lock name argument and an optional command to execute")
	}
	var views []view
	if len(args) == 1 { // the key is printed only if there is no command
		views = append(views, getView{})
	}
	return p.withLease(cmd, ttl, views, func(ctx context.Context, s *session, held *concurrency.Session) error {
		c := held.Client()
		m := concurrency.NewMutex(held, args[0])
		if err := m.Lock(ctx); err != nil {
			return s.clusterError(cli.ExitError, err)
		}
		if len(args) > 1 {
			return runUnderLock(s, held, m, args[1:])
		}
		if err := s.printHeldKey(ctx, c, m.Key(), "lock lost on init"); err != nil {
			return err
		}
		holding, stop := whileHeld(held, m.Key(), m.Header().GetRevision())
		defer stop()
		select {
		case <-ctx.Done():
			return s.callWith(c, func(ctx context.Context, _ *clientv3.Client) error { return m.Unlock(ctx) })
		case <-holding.Done():
			return cli.Failf(cli.ExitError, "session expired")
		}
	})
}

// printHeldKey prints the key of a lock or election and its value. If the key no longer exists, it
// returns an error with the text lost.
func (s *session) printHeldKey(ctx context.Context, c *clientv3.Client, key, lost string) error {
	resp, err := c.Get(ctx, key)
	if err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	if len(resp.Kvs) == 0 {
		return cli.Fail(cli.ExitError, errors.New(lost))
	}
	return s.print(getView{RangeResponse: (*pb.RangeResponse)(resp)})
}

// runUnderLock runs a command and releases the lock. It fails unless the lock was held throughout.
func runUnderLock(s *session, held *concurrency.Session, m *concurrency.Mutex, command []string) error {
	const lost = "the lock was lost, because its key was deleted or its lease could not be renewed within --ttl"
	holding, stop := whileHeld(held, m.Key(), m.Header().GetRevision())
	defer stop()
	outcome := s.runner().RunUnderLock(holding, command, m.Key(), m.Header().GetRevision())
	if holding.Err() != nil {
		return cli.Failf(cli.ExitError, "%s; the command was stopped, and may not have finished its work", lost)
	}
	var deleted int64
	err := s.callWith(held.Client(), func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.Delete(ctx, m.Key()) // m.Unlock would not tell whether the key still existed.
		if err == nil {
			deleted = resp.Deleted
		}
		return err
	})
	if err == nil && deleted == 0 {
		return cli.Failf(cli.ExitError, "%s; the command may have run without it", lost)
	}
	return errors.Join(commandFailure(outcome), err)
}

// commandFailure converts the error of a child process into an error with the same exit code.
func commandFailure(err error) error {
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return cli.Fail(exit.ExitCode()&0xff, err) // 255 if the process was killed by a signal
	}
	return err
}

func newElectCommand(p *program) *cobra.Command {
	var listen bool
	cmd := &cobra.Command{
		Use:   "elect <election-name> [proposal]",
		Short: "Campaigns in a leader election, or observes one",
		Long: `Campaigns in a leader election with a proposal, such as a name or an address. After
winning, kvctl prints the election key and remains leader until it is interrupted. If
it loses the leadership, it exits with 1. With -l, kvctl does not campaign and prints each
new leader instead.

$ kvctl elect primary 10.0.0.1:8080
$ kvctl elect -l primary`,
		GroupID: groupLocks,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runElect(p, cmd, args, listen) }),
	}
	cmd.Flags().BoolVarP(&listen, "listen", "l", false, "observe the election without campaigning")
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
	return p.withLease(cmd, defaultTTL, []view{getView{}}, func(ctx context.Context, s *session, held *concurrency.Session) error {
		c := held.Client()
		e := concurrency.NewElection(held, args[0])
		if listen {
			return observeElection(ctx, s, e)
		}
		if err := e.Campaign(ctx, args[1]); err != nil {
			return s.clusterError(cli.ExitError, err)
		}
		if err := s.printHeldKey(ctx, c, e.Key(), "elect: leadership lost on init"); err != nil {
			return err
		}
		leading, stop := whileHeld(held, e.Key(), e.Header().GetRevision())
		defer stop()
		select {
		case <-leading.Done():
			return cli.Failf(cli.ExitError, "elect: session expired")
		case <-ctx.Done():
		}
		return s.callWith(c, func(ctx context.Context, _ *clientv3.Client) error { return e.Resign(ctx) })
	})
}

// observeElection prints each new leader until ctx is canceled.
func observeElection(ctx context.Context, s *session, e *concurrency.Election) error {
	for resp := range e.Observe(ctx) {
		if err := s.print(getView{RangeResponse: (*pb.RangeResponse)(resp)}); err != nil {
			return err
		}
	}
	if ctx.Err() == nil {
		return cli.Failf(cli.ExitError, "elect: observer lost")
	}
	return nil
}
