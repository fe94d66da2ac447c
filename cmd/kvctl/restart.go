package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/clock"
	"kvd/internal/replica/rolling"
)

// coordinatorTimeout is the minimum timeout for a request to the restart coordinator, which may
// itself be waiting for unresponsive members.
const coordinatorTimeout = 20 * time.Second

func newClusterRestartCommand(p *program) *cobra.Command {
	var o rolling.Options
	cmd := &cobra.Command{
		Use:   "restart",
		Short: "Performs a rolling restart of all members",
		Long: `Restarts the members one at a time, with the leader last, and waits until each is serving
again. Run it as root on any member's host. All members must run as systemd services.

Before a member restarts, it takes the cluster's restart lock. It also checks that its
configuration is valid and that the other members have quorum without it. The command stops
if a member does not come back. Interrupting the command cancels the restarts that have not
started.`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			if o.Timeout <= 0 {
				return cli.Failf(cli.ExitBadArgs, "--timeout must be positive, but is %v", o.Timeout)
			}
			c, err := s.coordinator()
			if err != nil {
				return err
			}
			ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
			defer stop()
			o.Progress = func(line string) { p.warnf("%s\n", line) }
			if err := rolling.Restart(ctx, c, o); err != nil {
				return err
			}
			return p.printDone("All members have been restarted.\n")
		}),
	}
	cmd.Flags().DurationVar(&o.Timeout, "timeout", 10*time.Minute, "time to wait for each member to serve requests again")
	cmd.Flags().BoolVar(&o.SkipCheck, "skip-check", false, "do not check that each member would start again")
	return cmd
}

func newMayStopCommand(p *program) *cobra.Command {
	var wait time.Duration
	var release, skipCheck bool
	cmd := &cobra.Command{
		Use:   "may-stop",
		Short: "Checks whether the local member can be stopped safely",
		Long: `Checks that the cluster keeps its quorum without the member on this host, and that the
member would start again. Run it as root before a reboot or other maintenance.

The exit status is 0 if the member can be stopped, 1 if it cannot, and 2 if it does not
respond. On success, the member takes the cluster's restart lock. It holds the lock until
it has restarted, or for at most five minutes. During that time, no other member gets
permission to stop.

If the cluster has only one or two voters, or has already lost quorum, the command
succeeds with a warning, because waiting would not make the stop any safer. A voter
always waits while kvd replaces another voter, but not after "member remove". It also
waits while new connections to or from a connected voter fail, because it may not return.`,
		Example: `  kvctl member may-stop --wait=10m && systemctl reboot`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			c, err := s.coordinator()
			if err != nil {
				return err
			}
			if !release {
				return askToStop(p, c, wait, skipCheck)
			}
			if err := c.Release(); err != nil {
				return err
			}
			return p.printDone("This member no longer has permission to stop.\n")
		}),
	}
	cmd.Flags().DurationVar(&wait, "wait", 0, "keep retrying for this long")
	cmd.Flags().BoolVar(&skipCheck, "skip-check", false, "do not check that the member would start again")
	cmd.Flags().BoolVar(&release, "release", false, "release the restart lock without stopping the member")
	return cmd
}

type mayStopOutput struct {
	Member      string         `json:"member"`
	MayStop     bool           `json:"may_stop"`
	LockSeconds int64          `json:"lock_seconds"`
	Reason      rolling.Reason `json:"reason,omitempty"`
}

// askToStop requests permission to stop once per second, until it is granted or wait has elapsed.
func askToStop(p *program, c rolling.Client, wait time.Duration, skipCheck bool) error {
	deadline := time.Now().Add(wait)
	var last rolling.Wait
	for range clock.NowAndEvery(context.Background(), time.Second) {
		permission, err := c.MayStop(skipCheck)
		if err != nil {
			return err
		}
		output := mayStopOutput{permission.Name, permission.Granted, permission.Seconds, permission.Wait.Reason}
		switch {
		case permission.Granted && permission.Note != "":
			p.warnf("Warning: %s\n", permission.Note)
			return p.printResult(output, "%s may be stopped.", permission.Name)
		case permission.Granted:
			return p.printResult(output, "%s may be stopped, and holds the restart lock for %s.",
				permission.Name, time.Duration(permission.Seconds)*time.Second)
		case permission.Wait.Reason == rolling.ForCheck:
			return errors.Join(p.printText(output, ""),
				fmt.Errorf("%s might not start again; fix this, or pass --skip-check:\n%s", permission.Name, permission.Wait.Output))
		case time.Now().After(deadline):
			return errors.Join(p.printText(output, ""),
				fmt.Errorf("%s must not be stopped now: it is waiting for %s", permission.Name, permission.Wait.Detail))
		case permission.Wait != last:
			last = permission.Wait
			p.warnf("waiting for %s\n", last.Detail)
		}
	}
	return nil
}

// coordinator returns the local member's restart coordinator. It rejects endpoints other than a
// local socket, because the result would apply to a different member than the one the user
// specified.
func (s *session) coordinator() (rolling.Client, error) {
	if _, given := s.GivenSocket(); !given && !s.UseLocal {
		return rolling.Client{}, cli.Failf(cli.ExitBadArgs, "this command requires the member's local socket; "+
			"run it on the member's host without --endpoints or TLS flags, "+
			"or specify the socket of an instance (--endpoints=unix:///run/kvd-NAME/kvd.sock)")
	}
	s.Timeout = max(s.Timeout, coordinatorTimeout)
	return rolling.Client{Call: s.callLocalAPI}, nil
}
