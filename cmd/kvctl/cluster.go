package main

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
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
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			token, err := s.caClient().CreateJoinToken(ttl, uses)
			if err != nil {
				return err
			}
			return s.printResult(newJoinTokenOutput(token), "Run this on the new host before %s:\n\n  %s\n",
				token.Expires.Local().Format(time.DateTime), adminclient.JoinCommand(token.Token))
		}),
	}
	invite.Flags().DurationVar(&ttl, "ttl", time.Hour, "time until the token expires")
	invite.Flags().IntVar(&uses, "uses", 1, "number of hosts that can join with the token")
	list := &cobra.Command{
		Use: "invitations", Short: "Lists unexpired join tokens, without their secrets", Run: p.runInSession(listJoinTokens),
	}
	uninvite := &cobra.Command{Use: "uninvite ID", Short: "Revokes a join token", Run: p.runInSession(revokeJoinToken)}
	group.AddCommand(
		newAuthorityCommand(p), newCertificatesCommand(p), newRotateCommand(p), newCertifyCommand(p), newRevokeCommand(p),
		newClusterRestartCommand(p), newRaiseVersionCommand(p), invite, list, uninvite,
	)
	return group
}

type joinTokenOutput struct {
	ID      string    `json:"id"`
	Token   string    `json:"token,omitempty"`
	Expires time.Time `json:"expires"`
	Uses    int       `json:"uses"`
	Joiners []string  `json:"joiners"`
}

func newJoinTokenOutput(t adminclient.JoinToken) joinTokenOutput {
	return joinTokenOutput{t.ID, t.Token, t.Expires, t.Uses, orEmpty(t.Joiners)}
}

func listJoinTokens(s *session, _ *cobra.Command) error {
	all, err := s.caClient().JoinTokens()
	if err != nil {
		return err
	}
	var text outputBuffer
	list := []joinTokenOutput{}
	for _, t := range all {
		expiry := t.Expires.Local().Format(time.DateTime)
		text.linef("%s, until %s, %d of %d used %s", t.ID, expiry, len(t.Joiners), t.Uses, strings.Join(t.Joiners, " "))
		list = append(list, newJoinTokenOutput(t))
	}
	return s.printText(list, text.String())
}

func revokeJoinToken(s *session, cmd *cobra.Command) error {
	id := cmd.Flags().Arg(0)
	if id == "" {
		return cli.Failf(cli.ExitBadArgs, "%s takes 1 arguments", cmd.CommandPath())
	}
	token, err := s.caClient().RevokeJoinToken(id)
	if err != nil {
		return err
	}
	return s.printResult(newJoinTokenOutput(token), "Join token %s revoked", token.ID)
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

type raiseOutput struct {
	From string `json:"previous_version"`
	To   string `json:"version"`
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
		return p.printResult(raiseOutput{from, to}, "The cluster version is already %s.", to)
	}
	p.warnf("Raising the cluster version from %s to %s ends the easy rollback: "+
		"etcd %[1]s will no longer start on the members' data.\n", from, to)
	if !yes {
		reply, _ := cli.Ask(context.Background(), p.in, p.errs, "Raise it? [y/N] ") // a read error counts as "no"
		if !cli.IsYes(reply) {
			return cli.Failf(cli.ExitError, "canceled; the cluster version is still %s. Use --yes to skip the confirmation", from)
		}
	}
	if err := raise(false); err != nil {
		return err
	}
	return p.printResult(raiseOutput{from, to}, "The cluster version is now %s.", to)
}
