package main

import (
	"cmp"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/pki/adminclient"
)

func newAuthorityCommand(p *program) *cobra.Command {
	var wanted adminclient.Policy
	var life time.Duration
	cmd := &cobra.Command{
		Use:   "authority",
		Short: "Shows or changes the signers and certificate lifetime of the built-in CA",
		Long: `Shows or changes the settings of the built-in CA. A signer is a member that holds the
CA keys and can issue certificates.

With --signers=several, a three-member cluster has two signers and a five-member cluster
has three. This is the default for a new cluster. If a signer is removed or is down for a
day, another member receives the keys.

With --signers=one, only this member keeps the keys, and the other members delete their
copies. In that case, back up <data-dir>/authority.`,
		Example: `  kvctl cluster authority
  kvctl cluster authority --signers=one
  kvctl cluster authority --certificate-life=8760h`,
		Run: p.runInSession(func(s *session, cmd *cobra.Command) error {
			if cmd.Flags().Changed("certificate-life") {
				wanted.Validity = life.String()
			}
			now, err := s.caClient().UpdatePolicy(wanted)
			if err != nil {
				return err
			}
			return s.printLine("%s", describePolicy(now))
		}),
	}
	cmd.Flags().StringVar(&wanted.Signers, "signers", "", "number of members that hold the CA keys: one or several")
	cmd.Flags().DurationVar(&life, "certificate-life", 0, "new lifetime of member certificates (initially 2160h, which is 90 days)")
	_ = cmd.RegisterFlagCompletionFunc("signers", cli.OneOf("one", "several")) // the flag is declared above
	return cmd
}

func describePolicy(a adminclient.Policy) string {
	signers := cmp.Or(a.Signers, "one (not configured; with --signers=several the CA survives the loss of a host)")
	lines := []string{"Signers: " + signers, "Member certificate lifetime: " + a.Validity}
	if a.SignerNames != nil {
		lines = append(lines, "Available signers: "+strings.Join(a.SignerNames, ", "))
	}
	return strings.Join(lines, "\n")
}
