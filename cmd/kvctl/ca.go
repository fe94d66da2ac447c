package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/base/shell"
	"kvd/internal/base/terminal"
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
			return s.printLine("%s", describePolicy(now))
		}),
	}
	cmd.Flags().StringVar(&wanted.Signers, "signers", "", "which members hold the CA keys: one, or several for every voter")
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
			revoked, err := s.caClient().Revoke(args[0], s.Timeout/2)
			if err != nil {
				return err
			}
			return printRevocations(s, revoked)
		}),
	}
}

func printRevocations(s *session, revoked []adminclient.Revocation) error {
	var pending []string
	for _, r := range revoked {
		pending = r.Pending
		if err := s.printLine("Revoked: %s, until %s, serial %s", r.Of, r.NotAfter.Local().Format(time.DateTime), r.Serial); err != nil {
			return err
		}
	}
	if len(pending) > 0 {
		s.warnf("Warning: these members have not confirmed the revocation: %s. A signer with quorum keeps sending it; "+
			"repeat this command in a minute to check.\n", strings.Join(pending, ", "))
	}
	s.printHint(`the user's password and any other certificates still work; see "kvctl user passwd" and "kvctl user delete"`)
	return nil
}

func newRotateCommand(p *program) *cobra.Command {
	var now, status bool
	cmd := &cobra.Command{
		Use:   "rotate",
		Short: "Rotates the built-in CA without downtime",
		Long: `Replaces the built-in CA without downtime. All members first trust the new CA, then get
certificates from it, and finally stop trusting the old CA. Rotate the CA if an untrusted
party may have read the disk of a member that holds the CA keys.

If a rotation is in progress, the command continues it and creates no new key. Otherwise,
it starts one. --status only shows the state. If you interrupt the command, the members
continue the rotation automatically.

Members accept client certificates from the old CA until you have reissued those
certificates with "kvctl client-certificate", and no client has presented an old one for
an hour. Restart the applications to make them load the new files. With --now, the
rotation does not wait: clients with old files and members that are down lose access.

Only --now asks for confirmation, which it reads from standard input. Reply "new" to start
a rotation that invalidates all client certificates. Reply "yes" to end a rotation although
a client that may be connected has no new certificate or, at a terminal, although a client
is connected with an old one. Reply "no" to cancel.

Without a terminal, the command proceeds if none of these replies arrives within 10 seconds,
unless a rotation that waited for clients has ended automatically within the last hour.`,
		Example: `  kvctl cluster rotate
  kvctl cluster rotate --status
  kvctl cluster rotate --now`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			switch {
			case status && now:
				return cli.Failf(cli.ExitBadArgs, "--status and --now cannot be combined")
			case status:
				return showRotation(s)
			}
			ctx, cancel := cli.InterruptContext()
			defer cancel()
			return rotate(ctx, s, now)
		}),
	}
	cmd.Flags().BoolVar(&now, "now", false, "do not wait for members that are down or for clients with old certificates")
	cmd.Flags().BoolVar(&status, "status", false, "show whether a rotation is in progress and what it waits for, and change nothing")
	return cmd
}

func showRotation(s *session) error {
	if err := s.checkCluster(true); err != nil {
		return err
	}
	s.mayNameOtherCluster = false // askLocal cannot tell this request from one that rotates.
	r, err := s.caClient().Rotation()
	if err != nil {
		return err
	}
	if !r.InProgress() {
		return s.printLine("%s", describeState(r))
	}
	return s.printLine("%s\n%s", describeState(r), describeProgress(r))
}

func rotate(ctx context.Context, s *session, now bool) error {
	r, err := s.caClient().Rotate(ctx, adminclient.RotateOptions{
		Force: now, Interactive: s.isInteractive(),
		Confirm: func(plan adminclient.RotationPlan) error { return confirmRotation(ctx, s, plan, now) },
		OnWait:  func(reason string) { s.warnf("Waiting: %s\n", reason) },
	})
	switch {
	case errors.Is(err, adminclient.ErrInterrupted):
		return cli.Failf(cli.ExitInterrupted,
			`interrupted; the rotation continues in the background, and "kvctl cluster rotate --status" shows its progress`)
	case err != nil && ctx.Err() != nil:
		return cli.Failf(cli.ExitInterrupted, `interrupted; "kvctl cluster rotate --status" shows the state`)
	case err != nil:
		return err
	case r.Started:
		return s.printLine("%s", describeProgress(r))
	}
	return s.printLine("%s\n\nNo new key was created, because this command continued an earlier rotation.%s\n"+
		"If a key may have been stolen since that rotation began, rotate again once it is complete.",
		describeProgress(r), describeKeyAge(r))
}

// confirmRotation shows the plan, and asks if the plan says so. Starting and ending a rotation need different replies,
// so that a "yes" that comes too late does not lock out every client.
func confirmRotation(ctx context.Context, s *session, plan adminclient.RotationPlan, now bool) error {
	cutOff := paragraph("These users lose access until you issue new certificates:", plan.CutOff.Users) +
		paragraph("These certificates stop working, and their keys have no new ones:",
			slices.Concat(plan.CutOff.RenewableKeys, plan.CutOff.OrdinaryKeys)) +
		paragraph("These clients are cut off until they load new files:", describeClients(plan.CutOff.Clients)) +
		paragraph("Other clients may be cut off too, as is every member that is down:", plan.CutOff.Unknown)
	action := "This command starts a new rotation, in which every client needs a new certificate."
	switch {
	case plan.State.InProgress() && now:
		action = "This command ends the rotation immediately."
	case plan.State.InProgress():
		action = "This command continues the rotation, and creates no new key."
	case now:
		action = "This command starts a NEW rotation and ends it immediately, which invalidates all client certificates."
	}
	s.warnf("%s\n%s%s\n\n", describeState(plan.State), action, cutOff)
	if !plan.Ask {
		return nil
	}
	prompt := `To start a new rotation, type "new": `
	if plan.State.InProgress() {
		prompt = "Continue? [y/N] "
	}
	switch reply, hasReplied := readReply(ctx, s, prompt); {
	case ctx.Err() != nil:
		return ctx.Err()
	case !hasReplied && !plan.State.JustEnded: // Otherwise the script probably meant to end that rotation.
	case plan.State.InProgress():
		if !cli.IsYes(reply) {
			return cli.Failf(cli.ExitError, "canceled; the old CA is still trusted; "+
				"to cut off these clients, run: echo yes | kvctl cluster rotate --now")
		}
	case reply != "new":
		return cli.Failf(cli.ExitError, "canceled; there is no rotation to end, and no key was replaced; "+
			"to replace the keys and cut off all clients, run: echo new | kvctl cluster rotate --now")
	}
	return nil
}

// pipedReplyTimeout limits the wait for a reply from a pipe, which ssh and job runners leave open.
const pipedReplyTimeout = 10 * time.Second

// readReply returns the reply to a prompt. Without a terminal, standard input may be the rest of the calling script.
// Its next line is then a reply only if it is one of the expected words, and everything else stays unread.
func readReply(ctx context.Context, s *session, prompt string) (reply string, hasReplied bool) {
	in := terminal.Peek(s.in)
	timeout := time.After(pipedReplyTimeout)
	isTerminal := terminal.IsTerminal(s.in)
	if isTerminal {
		in = s.in
		timeout = nil
	} else {
		prompt = fmt.Sprintf("Waiting up to %s for a reply on standard input.\n", pipedReplyTimeout)
	}
	s.warnf("%s", prompt)
	replies := make(chan string, 1)
	go func() { // A read cannot be canceled. If it is abandoned, it ends with the process.
		line, _ := bounded.ReadLine(bufio.NewReader(in), bounded.ReplyBytes) // a read error counts as an empty line
		replies <- line
	}()
	var line string
	select {
	case line = <-replies:
	case <-timeout:
	case <-ctx.Done():
	}
	if isTerminal && line == "" {
		s.warnf("\n")
	}
	reply = strings.TrimSpace(line)
	hasReplied = isTerminal || cli.IsYes(reply) || slices.Contains([]string{"n", "no", "new"}, strings.ToLower(reply))
	if wasPeeked := in != s.in; wasPeeked && hasReplied {
		_, _ = io.ReadFull(s.in, make([]byte, len(line))) // The reply is known even if this fails.
	}
	return reply, hasReplied
}

func describeState(r adminclient.Rotation) string {
	if r.InProgress() {
		return "A CA rotation is in progress." + describeKeyAge(r)
	}
	if r.JustEnded {
		return "No CA rotation is in progress. The last one has just ended automatically." + describeKeyAge(r)
	}
	return "No CA rotation is in progress." + describeKeyAge(r)
}

// describeKeyAge returns a sentence to append.
func describeKeyAge(r adminclient.Rotation) string {
	return " The newest CA keys date from " + r.Created.Local().Format(time.DateTime) + "."
}

func describeProgress(r adminclient.Rotation) string {
	switch {
	case !r.InProgress():
		return "The CA rotation is complete. The old CA is no longer trusted."
	case !r.AtLastStep():
		reasons := strings.FieldsFunc(r.Waiting, func(c rune) bool { return c == '\n' })
		return "Members still trust the old CA." + paragraph("The rotation is waiting:", reasons)
	case len(r.ExternalCAs) > 0:
		return fmt.Sprintf("Members now trust only the new CA for each other. Client certificates issued by %s are still accepted.\n"+
			"Reissue them all (kvctl client-certificate), and run \"kvctl cluster rotate --now\" once the clients use the new ones.%s",
			strings.Join(r.ExternalCAs, ", "), describeOldClients(r.Clients))
	}
	return describeWait(r)
}

// describeWait says what the operator must do before a rotation can stop trusting the old CA.
func describeWait(r adminclient.Rotation) string {
	text := "Members now trust only the new CA for each other. The old CA is still trusted for client certificates."
	if len(r.Users) > 0 {
		text += "\n\nReissue them, with the --dir that each application uses:\n"
		for _, user := range r.Users {
			text += "\n  kvctl client-certificate " + shell.Quote(user)
		}
		text += "\n\nRepeat each certificate's other flags too, such as --renewable and --ttl."
		text += "\n\nIf a user is deleted or no longer needed, run instead: kvctl cluster revoke USER"
	}
	text += paragraph("The rotation waits for these renewable keys. Reissue their certificates, or run: kvctl cluster revoke SERIAL",
		r.RenewableKeys)
	text += paragraph("The rotation does not wait for these keys. Reissue their certificates if they are still in use:", r.OrdinaryKeys)
	text += describeOldClients(r.Clients)
	if len(r.Unknown) > 0 {
		text += paragraph("The rotation cannot end automatically while the clients of a member are unknown:", r.Unknown)
		text += "\n\nStart or upgrade those members, or restart all applications and then run: kvctl cluster rotate --now"
	}
	if !r.Until.IsZero() {
		text += "\n\nThe rotation ends at " + r.Until.Local().Format(time.DateTime) +
			", unless a client presents an old certificate again. Use --now to end it immediately."
	}
	return text + "\n\nTo follow the progress, run: kvctl cluster rotate --status"
}

// describeOldClients lists the clients that use the old CA, as a paragraph to append.
func describeOldClients(clients []adminclient.Use) string {
	const heading = "These clients use an old certificate. Give them the new files, including ca.crt, and restart them:"
	return paragraph(heading, describeClients(clients))
}

func describeClients(clients []adminclient.Use) (lines []string) {
	for _, c := range clients {
		line := "user " + c.User + " at " + c.Address
		if c.Idle > 0 {
			line += fmt.Sprintf(" (last connected %v ago)", c.Idle.Round(time.Second))
		}
		lines = append(lines, line)
	}
	return lines
}

// paragraph returns a list with a heading, to be appended to a text. It returns "" if there are no items.
func paragraph(heading string, items []string) string {
	const maxListed = 50
	if len(items) == 0 {
		return ""
	}
	text := "\n\n" + heading + "\n"
	for _, item := range items[:min(len(items), maxListed)] {
		text += "\n  " + escaped(item)
	}
	if len(items) > maxListed {
		text += fmt.Sprintf("\n  and %d more", len(items)-maxListed)
	}
	return text
}
