package main

import (
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
)

func newRevokeCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "revoke USER|SERIAL",
		Short: "Revokes client certificates",
		Long: `Revokes all client certificates of a user, or the certificate with the given serial number.
The first 8 digits of the serial number are enough. "kvctl cluster certificates" lists the
users and serial numbers.

All members reject a revoked certificate and close the connections that use it. A member
that is down applies the revocation when it comes back. The user is not deleted.

If the private key may be compromised, delete the key file before you issue a new
certificate, because "kvctl client-certificate" reuses an existing key.`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if len(args) != 1 || args[0] == "" {
				return cli.Failf(cli.ExitBadArgs, "revoke takes one user name or serial number, but got %d arguments", len(args))
			}
			s, err := p.prepare(cmd)
			if err != nil {
				return err
			}
			revoked, err := s.caClient().Revoke(args[0])
			if err != nil {
				return err
			}
			for _, e := range revoked {
				expiry := e.NotAfter.Local().Format(time.DateTime)
				if err := s.printLine("Revoked: %s, until %s, serial %s", e.Of, expiry, e.Serial); err != nil {
					return err
				}
			}
			return nil
		}),
	}
}
