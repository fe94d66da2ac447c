package main

import (
	"bufio"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/client/apiclient"
	"kvd/internal/pki/adminclient"
)

func newClusterCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "cluster <subcommand>",
		Short:   "Manages join tokens, certificates, rolling restarts and the cluster version",
		GroupID: groupCluster,
		Long: `Manages the join tokens and certificates of a cluster that was created with
"kvd cluster create", performs rolling restarts, and raises the cluster version.

Run these commands on a member's host, as a Unix user mapped to the root role. Any member
can create join tokens. Signing and revoking require a member that holds the CA keys;
"kvctl cluster authority" lists those members.`,
	}
	var ttl time.Duration
	var uses int
	invite := &cobra.Command{
		Use: "invite", Short: "Creates a join token for adding hosts to the cluster",
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			create := func(c adminclient.Client) (adminclient.JoinToken, error) { return c.CreateJoinToken(ttl, uses) }
			return manageJoinTokens(p, cmd, args, 0, create, showToken)
		}),
	}
	invite.Flags().DurationVar(&ttl, "ttl", time.Hour, "time until the token expires")
	invite.Flags().IntVar(&uses, "uses", 1, "number of hosts that can join with the token")
	list := &cobra.Command{
		Use: "invitations", Short: "Lists unexpired join tokens, without their secrets",
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return manageJoinTokens(p, cmd, args, 0, adminclient.Client.JoinTokens, showJoinTokens)
		}),
	}
	uninvite := &cobra.Command{
		Use: "uninvite ID", Short: "Revokes a join token",
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			revoke := func(c adminclient.Client) (adminclient.JoinToken, error) { return c.RevokeJoinToken(args[0]) }
			return manageJoinTokens(p, cmd, args, 1, revoke, showRevoked)
		}),
	}
	group.AddCommand(
		newAuthorityCommand(p), newCertificatesCommand(p), newRotateCommand(p), newCertifyCommand(p), newRevokeCommand(p),
		newClusterRestartCommand(p), newRaiseVersionCommand(p), invite, list, uninvite,
	)
	return group
}

func showToken(p *program, i adminclient.JoinToken) error {
	return p.printLine("Run this on the new host before %s:\n\n  %s\n",
		i.Expires.Local().Format(time.DateTime), adminclient.JoinCommand(i.Token))
}

func showJoinTokens(p *program, all []adminclient.JoinToken) error {
	for _, i := range all {
		expiry := i.Expires.Local().Format(time.DateTime)
		err := p.printLine("%s, until %s, %d of %d used %s", i.ID, expiry, len(i.Joiners), i.Uses, strings.Join(i.Joiners, " "))
		if err != nil {
			return err
		}
	}
	return nil
}

func showRevoked(p *program, i adminclient.JoinToken) error {
	return p.printLine("Join token %s revoked", i.ID)
}

// manageJoinTokens sends a request about join tokens to the local member and prints the response
// with show. The command must have exactly wanted arguments.
func manageJoinTokens[A any](
	p *program, cmd *cobra.Command, args []string, wanted int, send func(adminclient.Client) (A, error),
	show func(*program, A) error,
) error {
	if len(args) != wanted || slices.Contains(args, "") {
		return cli.Failf(cli.ExitBadArgs, "%s takes %d arguments", cmd.CommandPath(), wanted)
	}
	s, err := p.prepare(cmd)
	if err != nil {
		return err
	}
	response, err := send(s.caClient())
	if err != nil {
		return err
	}
	return show(p, response)
}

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
		reply, _ := bounded.ReadLine(bufio.NewReader(p.in), bounded.ReplyBytes) // a read error counts as "no"
		if !cli.IsYes(reply) {
			return cli.Failf(cli.ExitError, "canceled; the cluster version is still %s. Use --yes to skip the confirmation", from)
		}
	}
	if err := raise(false); err != nil {
		return err
	}
	return p.printLine("The cluster version is now %s.", to)
}
