package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/clock"
	"kvd/internal/base/terminal"
	"kvd/internal/doctor"
	"kvd/internal/health/remedy"
)

const (
	clearScreen = "\x1b[H\x1b[2J"
	hideCursor  = "\x1b[?25l"
	showCursor  = "\x1b[?25h"
)

func newStatusCommand(p *program) *cobra.Command {
	var watch bool
	var interval time.Duration
	cmd := &cobra.Command{
		Use:   "status [options]",
		Short: "Shows an overview of the cluster's health",
		Long: `Shows the cluster's health, alarms, backup state and certificate signers. For each member,
it shows the role, version, replication lag, database size and certificate expiry.
One endpoint is enough, because kvctl discovers the other members through it. Endpoints
that belong to a different cluster are reported.

The first line shows how many more voters can fail before the cluster loses quorum.
A member that responds but cannot write, for example because its disk is hung, counts as
failed. A member that is only slow does not count as failed. Both kinds are listed as
impaired. The role "unknown" means that the member does not respond to kvctl but may be
running, for example because other members are connected to it.

LAG is the number of Raft log entries that the member has not yet applied. Some columns
are omitted on a narrow terminal; use -w table to see all of them.

The exit code is 1 unless the cluster has shown that it has quorum. A degraded cluster exits
with 0. To diagnose a problem shown here, run "kvctl doctor".`,
		Example: "  kvctl status --watch",
		GroupID: groupCluster,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			if interval <= 0 {
				return cli.Failf(cli.ExitBadArgs, "--interval must be positive, for example 2s")
			}
			return runStatus(s, watch, interval)
		}, clusterView{}),
	}
	cmd.Flags().BoolVar(&watch, "watch", false, "refresh the status until interrupted")
	cmd.Flags().DurationVar(&interval, "interval", 2*time.Second, "refresh interval for --watch")
	return cmd
}

func runStatus(s *session, watch bool, interval time.Duration) error {
	s.silenceLog()
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	if !watch {
		v, err := s.survey(ctx, s.DoctorClient())
		if err != nil {
			return err
		}
		if err := s.print(clusterView{v}); err != nil || v.HasQuorum() {
			return err
		}
		return &cli.Error{Code: cli.ExitError}
	}
	onScreen := terminal.IsTerminal(s.out) && s.globals.format != "json"
	if onScreen {
		fmt.Fprint(s.out, hideCursor)
		defer fmt.Fprint(s.out, showCursor)
	}
	for range clock.NowAndEvery(ctx, interval) {
		if err := drawStatus(ctx, s, onScreen); err != nil {
			return err
		}
	}
	return nil
}

// drawStatus prints one refresh of "status --watch". If no endpoint responds, it prints the error
// and returns nil, because the outage may be temporary.
func drawStatus(ctx context.Context, s *session, onScreen bool) error {
	v, err := s.survey(ctx, s.DoctorClient())
	if ctx.Err() != nil {
		return nil
	}
	if !onScreen {
		if err != nil {
			s.warnf("Error: %v\n", err)
			return nil
		}
		return s.print(clusterView{v})
	}
	out := &outputBuffer{hex: s.globals.hex, width: terminal.Width(s.out)}
	if err != nil {
		out.linef("%s  no response from %s\n\n%v", time.Now().Format(time.TimeOnly), s.endpointList(), err)
		if hint := s.hint(err); hint != "" {
			out.linef("Hint: %s", hint)
		}
	} else {
		clusterView{v}.simple(out)
	}
	text := terminal.EscapeControls(out.String(), allowedControls)
	_, err = io.WriteString(s.out, clearScreen+terminal.FitToScreen(text, terminal.Width(s.out), terminal.Height(s.out)))
	return withExitCode(cli.ExitIO, err)
}

// survey collects the status of all members.
func (s *session) survey(ctx context.Context, client *doctor.Client) (*doctor.Cluster, error) {
	v, err := doctor.Survey(ctx, client)
	var dialErr *cli.Error
	switch {
	case ctx.Err() != nil: // members that had not yet responded would be shown as down
		return nil, cli.Failf(cli.ExitInterrupted, "interrupted")
	case errors.As(err, &dialErr):
		return nil, s.explainLogin(ctx, dialErr)
	case errors.Is(err, context.DeadlineExceeded) && (!s.terminal || len(s.connectionRemedy(err)) == 0): // Otherwise, a hint has the cause.
		return nil, s.clusterError(cli.ExitError, fmt.Errorf("%w: %s", err, s.say(s.explainTimeout(ctx, err))))
	case err != nil:
		return nil, s.clusterError(cli.ExitError, err)
	}
	return v, nil
}

// explainTimeout returns the likely causes of a survey's timeout.
func (s *session) explainTimeout(ctx context.Context, err error) remedy.Remedy {
	if advice := s.connectionRemedy(err); len(advice) > 0 {
		return advice
	}
	_, isSocket := s.GivenSocket()
	mayListen := s.AnyMayListen(ctx)
	switch {
	case !mayListen && isSocket:
		return remedy.New("this user cannot connect to that socket; check that kvd is running (", remedy.State(), ")")
	case !mayListen:
		return remedy.New("this host cannot connect to that address; check --endpoints and the network")
	case s.UsesLocalSocket():
		return remedy.New("the member's local socket is silent, so its process may be frozen or overloaded")
	}
	return remedy.New("one possible cause is a starting member, which is silent until it has caught up; on its host, ",
		remedy.Sudo("kvctl doctor"), " without --endpoints shows what it is waiting for",
		remedy.Then, "A firewall or a frozen process has the same effect")
}

// explainLogin adds the likely cause to the error if a login timed out or found no leader.
func (s *session) explainLogin(ctx context.Context, failed *cli.Error) error {
	if !s.LogsIn() || !doctor.IsTimeout(failed) && !errors.Is(failed, rpctypes.ErrNoLeader) {
		return failed
	}
	if cause := s.LastWarning.CertificateError(); cause != "" {
		err := fmt.Errorf("%w: cannot verify a server's certificate: x509: %s", failed.Err, cause)
		return &cli.Error{Code: failed.Code, Hint: failed.Hint, Err: err}
	}
	if !s.AnyMayListen(ctx) {
		return failed
	}
	err := fmt.Errorf("%w: logging in needs a quorum and an endpoint that can write, which a starting member cannot; "+
		"a firewall has the same effect; to avoid the login, run %s on a member's host without --user and --endpoints, "+
		"which uses the local socket",
		failed.Err, s.say(remedy.Sudo("kvctl status")))
	return &cli.Error{Code: failed.Code, Hint: failed.Hint, Err: err}
}
