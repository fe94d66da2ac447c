package main

import (
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
)

func newClusterCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "cluster <subcommand>",
		Short:   "Lets hosts join the cluster, manages its certificates, and restarts it",
		GroupID: groupCluster,
		Long: `Lets hosts join a cluster that "kvd cluster create" has founded, and looks after its
certificates. Run it on a member's host, as a system user who is one with the role root. Each
host invites; what signs or revokes takes one with the keys ("kvctl cluster authority").`,
	}
	var ttl time.Duration
	var uses int
	invite := &cobra.Command{
		Use: "invite", Short: "Prints a token by which hosts can join",
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return manageInvitations(p, cmd, args, 0, http.MethodPost, "", map[string]any{"ttl": ttl.String(), "uses": uses}, showToken)
		}),
	}
	invite.Flags().DurationVar(&ttl, "ttl", time.Hour, "time until the token ends")
	invite.Flags().IntVar(&uses, "uses", 1, "number of hosts that it is for")
	group.AddCommand(
		newAuthorityCommand(p), newCertificatesCommand(p), newRotateCommand(p), newCertifyCommand(p), newRevokeCommand(p), newClusterRestartCommand(p), invite,
		&cobra.Command{Use: "invitations", Short: "Lists the tokens that have not ended, without their secrets", Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return manageInvitations(p, cmd, args, 0, http.MethodGet, "", nil, showInvitations)
		})},
		&cobra.Command{Use: "uninvite ID", Short: "Makes a token useless", Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return manageInvitations(p, cmd, args, 1, http.MethodDelete, "/"+url.PathEscape(strings.Join(args, "")), nil, showRevoked)
		})},
	)
	return group
}

// invitation is a join token as the local API returns it.
type invitation struct {
	ID      string    `json:"id"`
	Token   string    `json:"token"`
	Ends    time.Time `json:"ends"`
	Uses    int       `json:"uses"`
	Joiners []string  `json:"joiners"`
}

func showToken(p *program, i invitation) error {
	return p.printLine("On the next host, until %s:\n\n  kvd cluster join %s\n", i.Ends.Local().Format(time.DateTime), i.Token)
}

func showInvitations(p *program, all []invitation) error {
	for _, i := range all {
		if err := p.printLine("%s, until %s, %d of %d used %s", i.ID, i.Ends.Local().Format(time.DateTime), len(i.Joiners), i.Uses, strings.Join(i.Joiners, " ")); err != nil {
			return err
		}
	}
	return nil
}

func showRevoked(p *program, i invitation) error {
	return p.printLine("Invitation %s is revoked", i.ID)
}

// manageInvitations asks the member on this host about invitations, and shows its answer.
func manageInvitations[A any](p *program, cmd *cobra.Command, args []string, wanted int, method, path string, question any, show func(*program, A) error) error {
	if len(args) != wanted || slices.Contains(args, "") {
		return cli.Failf(cli.ExitBadArgs, "%s takes %d arguments", cmd.CommandPath(), wanted)
	}
	s, err := p.prepare(cmd)
	if err != nil {
		return err
	}
	var answer A
	if err := s.callLocalAPI(method, "/invitations"+path, question, &answer); err != nil {
		return err
	}
	return show(p, answer)
}
