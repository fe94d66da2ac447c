package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/pki/adminclient"
)

func newRotateCommand(p *program) *cobra.Command {
	var now bool
	cmd := &cobra.Command{
		Use:   "rotate",
		Short: "Rotates the built-in CA without downtime",
		Long: `Replaces the built-in CA without downtime. All members first trust the new CA, then get
certificates from it, and finally stop trusting the old CA. Rotate the CA if an untrusted
party may have read the disk of a member that holds the CA keys.

You can interrupt the command and run it again at any time. The members continue the
rotation automatically.

Members accept client certificates from the old CA until you have reissued those
certificates with "kvctl client-certificate", and no client has presented an old one for
an hour. Restart the applications to make them load the new files. With --now, the
rotation does not wait: clients with old files and members that are down lose access.`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			ctx, cancel := cli.InterruptContext()
			defer cancel()
			return rotate(ctx, s, now)
		}),
	}
	cmd.Flags().BoolVar(&now, "now", false, "do not wait for members that are down or for clients with old certificates")
	return cmd
}

func rotate(ctx context.Context, s *session, now bool) error {
	outcome, r, err := s.caClient().Rotate(ctx, now, func(reason string) { s.warnf("Waiting: %s\n", reason) })
	switch {
	case errors.Is(err, adminclient.ErrInterrupted):
		return cli.Failf(cli.ExitInterrupted,
			"interrupted; the rotation continues in the background, and running this command again shows its progress")
	case err != nil:
		return err
	case outcome == adminclient.AwaitsExternalClients:
		return s.printLine("Members now trust only the new CA for each other. Client certificates issued by %s are still accepted.\n"+
			"Reissue them all (kvctl client-certificate), and run this command with --now once the clients use the new ones.%s",
			strings.Join(r.ExternalCAs, ", "), describeOldClients(r.Clients))
	case outcome == adminclient.AwaitsClients:
		return s.printLine("%s", describeWait(r))
	}
	return s.printLine("The CA rotation is complete. The old CA is no longer trusted.")
}

// describeWait says what the operator must do before a rotation can stop trusting the old CA.
func describeWait(r adminclient.Rotation) string {
	text := "Members now trust only the new CA for each other. The old CA is still trusted for client certificates."
	if len(r.Users) > 0 {
		text += "\n\nReissue them, with the --dir that each application uses:\n"
		for _, user := range r.Users {
			text += "\n  kvctl client-certificate " + escaped(user)
		}
	}
	text += describeOldClients(r.Clients)
	if len(r.Unknown) > 0 {
		text += "\n\nThe rotation cannot end automatically while the clients of a member are unknown:\n"
		for _, reason := range r.Unknown {
			text += "\n  " + escaped(reason)
		}
		text += "\n\nStart or upgrade those members, or restart all applications and then run this command with --now."
	}
	if !r.Until.IsZero() {
		text += "\n\nThe rotation ends at " + r.Until.Local().Format(time.DateTime) +
			", unless a client presents an old certificate again. Use --now to end it immediately."
	}
	return text + "\n\nTo follow the progress, run: kvctl cluster certificates"
}

// describeOldClients lists the clients that use the old CA, as a paragraph to append.
func describeOldClients(clients []adminclient.Use) string {
	const maxListed = 50
	if len(clients) == 0 {
		return ""
	}
	text := "\n\nThese clients use an old certificate. Give them the new files, including ca.crt, and restart them:\n"
	for _, c := range clients[:min(len(clients), maxListed)] {
		text += "\n  user " + escaped(c.User) + " at " + escaped(c.Address)
		if c.Idle > 0 {
			text += fmt.Sprintf(" (last connected %v ago)", c.Idle.Round(time.Second))
		}
	}
	if len(clients) > maxListed {
		text += fmt.Sprintf("\n  and %d more", len(clients)-maxListed)
	}
	return text
}
