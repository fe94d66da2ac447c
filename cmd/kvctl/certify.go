package main

import (
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/pki/parentca"
)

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
			return s.caClient().Certify(by, s.printLine)
		}),
	}
	cmd.Flags().StringVar(&certFile, "ca-cert", "", "file containing the certificate chain of the parent CA, up to its root")
	cmd.Flags().StringVar(&keyFile, "ca-key", "",
		"file containing the private key of the parent CA (omit it to sign the request elsewhere)")
	return cmd
}
