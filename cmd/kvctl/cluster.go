package main

import (
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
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
	return p.printLine("Run this on the new host before %s:\n\n  kvd cluster join %s\n", i.Expires.Local().Format(time.DateTime), i.Token)
}

func showJoinTokens(p *program, all []adminclient.JoinToken) error {
	for _, i := range all {
		expiry := i.Ends.Local().Format(time.DateTime)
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
