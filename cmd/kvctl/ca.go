package main

import (
	"cmp"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/parentca"
)

func newAuthorityCommand(p *program) *cobra.Command {
	var wanted adminclient.Policy
	var life time.Duration
	cmd := &cobra.Command{
		Use:   "authority",
		Short: "Shows or changes the signers and certificate lifetime of the built-in CA",
		Long: `Shows or changes the settings of the built-in CA. A signer is a member that holds the
CA keys and can issue certificates.

With --signers=several, every voter is a signer, so any of them can be the survivor of a
recovery. This is the default.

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
			return printPolicy(s, now)
		}),
	}
	cmd.Flags().StringVar(&wanted.Signers, "signers", "", "which members hold the CA keys: one, or several for every voter")
	cmd.Flags().DurationVar(&life, "certificate-life", 0, "new lifetime of member certificates (initially 2160h, which is 90 days)")
	_ = cmd.RegisterFlagCompletionFunc("signers", cli.OneOf("one", "several")) // the flag is declared above
	return cmd
}

type policyOutput struct {
	Signers   string   `json:"signers"`
	Life      float64  `json:"certificate_life_seconds"`
	Available []string `json:"available_signers"`
}

func printPolicy(s *session, a adminclient.Policy) error {
	signers := cmp.Or(a.Signers, "one (not configured; with --signers=several the CA survives the loss of a host)")
	text := "Signers: " + signers + "\nMember certificate lifetime: " + a.Validity
	if a.SignerNames != nil {
		text += "\nAvailable signers: " + strings.Join(a.SignerNames, ", ")
	}
	life, _ := time.ParseDuration(a.Validity) // The member has formatted a duration.
	return s.printResult(policyOutput{cmp.Or(a.Signers, "one"), life.Seconds(), orEmpty(a.SignerNames)}, "%s", text)
}

func newCertifyCommand(p *program) *cobra.Command {
	var certFile, keyFile string
	cmd := &cobra.Command{
		Use:   "certify",
		Short: "Signs the cluster's CA certificate with a parent CA",
		Long: `Signs the cluster's CA certificate with a parent CA, such as your organization's. Clients
that trust the parent CA then trust the members. Members still trust only the cluster's
own CAs, so other certificates issued by the parent CA grant no access.

The key given with --ca-key is read once and is not stored. Without --ca-key, the command
writes a certificate signing request next to the --ca-cert file and explains how to sign
it. Run the command again after the request has been signed.`,
		Example: `  kvctl cluster certify --ca-cert=parent-ca.crt --ca-key=parent-ca.key
  kvctl cluster certify --ca-cert=parent-ca.crt`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			if certFile == "" {
				return cli.Failf(cli.ExitBadArgs, "--ca-cert is required; specify the parent CA's certificate chain")
			}
			by, err := parentca.Read(certFile, keyFile, time.Now())
			if err != nil {
				return cli.Fail(cli.ExitBadArgs, err)
			}
			if err := s.caClient().Certify(by, s.printLine); err != nil {
				return err
			}
			return s.printDone("")
		}),
	}
	cmd.Flags().StringVar(&certFile, "ca-cert", "", "file containing the certificate chain of the parent CA, up to its root")
	cmd.Flags().StringVar(&keyFile, "ca-key", "",
		"file containing the private key of the parent CA (omit it to sign the request elsewhere)")
	return cmd
}

func newRevokeCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "revoke USER|SERIAL",
		Short: "Revokes client certificates",
		Long: `Revokes all client certificates of a user, or the certificate with the given serial number.
The first 8 digits of the serial number are enough. "kvctl cluster certificates" lists the
users and serial numbers.

All members reject a revoked certificate and close the connections that use it. A member
that is down applies the revocation when it comes back. The user and its password remain.

Revoking a renewable certificate revokes its key, and thus every certificate for that key.

A key is never certified again once one of its certificates is revoked, so
"kvctl client-certificate" replaces it.`,
		Run: p.runInSession(runRevoke),
	}
}

type revokeOutput struct {
	Revoked []listedCertificate `json:"revoked"`
	Pending []string            `json:"pending_members"`
}

func runRevoke(s *session, cmd *cobra.Command) error {
	if cmd.Flags().Arg(0) == "" {
		return cli.Failf(cli.ExitBadArgs, "revoke takes one user name or serial number, but got %d arguments", cmd.Flags().NArg())
	}
	revoked, err := s.caClient().Revoke(cmd.Flags().Arg(0), s.Timeout/2)
	if err != nil {
		return err
	}
	var text outputBuffer
	output := revokeOutput{[]listedCertificate{}, []string{}}
	for _, r := range revoked {
		text.linef("Revoked: %s, until %s, serial %s", r.Of, r.NotAfter.Local().Format(time.DateTime), r.Serial)
		output = revokeOutput{append(output.Revoked, listedCertificate(r.Entry)), orEmpty(r.Pending)}
	}
	if err := s.printText(output, text.String()); err != nil {
		return err
	}
	if len(output.Pending) > 0 {
		s.warnf("Warning: these members have not confirmed the revocation: %s. A signer with quorum keeps sending it; "+
			"repeat this command in a minute to check.\n", strings.Join(output.Pending, ", "))
	}
	s.printHint("the user's password and any other certificates still work; see " +
		s.kvctl("user passwd") + " and " + s.kvctl("user delete"))
	return nil
}
