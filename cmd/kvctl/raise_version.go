package main

import (
	"bufio"
	"context"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
)

func newRaiseVersionCommand(p *program) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "raise-version",
		Short: "Raises the cluster version after a migration from etcd 3.5 or 3.6",
		Long: `Raises the cluster version to 3.7, which ends the easy rollback to the older etcd.

After a migration from etcd 3.5 or 3.6, kvd keeps that cluster version, so that you can
roll back by starting etcd on each member's data directory. Run this command when all
members run kvd and you no longer need that. Afterward, to return to etcd 3.6, you must
first run "kvctl downgrade enable 3.6". You cannot return to etcd 3.5.

All members must be running. The command asks for confirmation. It works from any host,
and requires the root role if authentication is enabled.`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error { return runRaiseVersion(p, s, yes) }),
	}
	cmd.Flags().BoolVar(&yes, "yes", false, "do not ask for confirmation")
	return cmd
}

func runRaiseVersion(p *program, s *session, yes bool) error {
	var from, to string
	raise := func(dryRun bool) error {
		return s.call(func(ctx context.Context, c *clientv3.Client) error {
			change, err := apiclient.RaiseVersion(ctx, c, dryRun)
			from, to = change.From, change.To
			return err
		})
	}
	if err := raise(true); err != nil {
		return err
	}
	if from == to {
		return p.printLine("The cluster version is already %s.", to)
	}
	p.warnf("Raising the cluster version from %s to %s ends the easy rollback: "+
		"etcd %[1]s will no longer start on the members' data.\n", from, to)
	if !yes {
		p.warnf("Raise it? [y/N] ")
		reply, _ := bufio.NewReader(p.in).ReadString('\n') // a read error counts as "no"
		if !cli.IsYes(reply) {
			return cli.Failf(cli.ExitError, "canceled; the cluster version is still %s. Use --yes to skip the confirmation", from)
		}
	}
	if err := raise(false); err != nil {
		return err
	}
	return p.printLine("The cluster version is now %s.", to)
}
