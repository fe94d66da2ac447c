package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/shell"
	"kvd/internal/base/terminal"
	"kvd/internal/health/remedy"
	"kvd/internal/pki/adminclient"
)

func newRotateCommand(p *program) *cobra.Command {
	var finish, yes, status bool
	cmd := &cobra.Command{
		Use:   "rotate",
		Short: "Rotates the built-in CA without downtime",
		Long: `Replaces the built-in CA without downtime. All members first trust the new CA, then get
certificates from it, and finally stop trusting the old CA. Rotate the CA if an untrusted
party may have read the disk of a member that holds the CA keys.

Without flags, the command starts a rotation, or follows the one in progress. It waits for
members that are down, and cuts off no client. If you interrupt it, the members continue
the rotation automatically.

Members accept client certificates from the old CA until you have reissued or revoked the
certificate of every key, and no client has presented an old one for an hour. Reissue them
with "kvctl client-certificate", and restart the applications.

--finish ends the rotation in progress immediately: clients with old files and members that
are down lose access. It asks for confirmation on a terminal, and otherwise requires --yes.
It never starts a rotation, so it changes nothing if none is in progress.`,
		Example: `  kvctl cluster rotate
  kvctl cluster rotate --status
  kvctl cluster rotate --finish`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			switch {
			case status && finish:
				return cli.Failf(cli.ExitBadArgs, "--status and --finish cannot be combined")
			case yes && !finish:
				return cli.Failf(cli.ExitBadArgs, "--yes requires --finish")
			case status:
				return showRotation(s)
			}
			ctx, cancel := cli.InterruptContext()
			defer cancel()
			if finish {
				return finishRotation(ctx, s, yes)
			}
			return startRotation(ctx, s)
		}),
	}
	cmd.Flags().BoolVar(&finish, "finish", false, "end the rotation in progress without waiting for clients or for members that are down")
	cmd.Flags().BoolVar(&yes, "yes", false, "with --finish: do not ask for confirmation")
	cmd.Flags().BoolVar(&status, "status", false, "show whether a rotation is in progress and what it waits for, and change nothing")
	return cmd
}

type rotationOutput struct {
	Step            string    `json:"step"`
	Started         bool      `json:"started"`
	KeysCreated     time.Time `json:"keys_created"`
	Ends            time.Time `json:"ends,omitzero"`
	AwaitsClients   bool      `json:"awaits_clients"`
	Users           []string  `json:"users_to_reissue"`
	ExternalCAs     []string  `json:"external_cas"`
	AcceptsOtherCAs bool      `json:"ports_accept_other_cas"`
	Description     string    `json:"description"`
}

func newRotationOutput(r adminclient.Rotation) rotationOutput {
	return rotationOutput{
		cmp.Or(r.Step, "idle"), r.Started, r.Created, r.Until, r.AtLastStep(),
		orEmpty(r.Users), orEmpty(r.ExternalCAs), trustsOtherCAs(r.Ports), describeStatus(r),
	}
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
	return s.printResult(newRotationOutput(r), "%s", describeStatus(r))
}

func describeStatus(r adminclient.Rotation) string {
	if !r.InProgress() {
		return describeState(r) + describePorts(r.Ports)
	}
	return describeState(r) + "\n" + describeProgress(r)
}

func startRotation(ctx context.Context, s *session) error {
	r, err := s.caClient().StartRotation(ctx, adminclient.RotateOptions{
		Confirm: func(plan adminclient.RotationPlan) error {
			action := "This command starts a new rotation, in which every client needs a new certificate."
			if plan.State.InProgress() {
				action = "This command continues the rotation, and creates no new key."
			}
			s.warnf("%s\n%s\n\n", describeState(plan.State), action)
			return nil
		},
		OnWait: func(reason string) { s.warnf("Waiting: %s\n", reason) },
	})
	switch {
	case err != nil:
		return rotationError(ctx, err)
	case r.Started:
		return s.printResult(newRotationOutput(r), "%s", describeProgress(r))
	}
	return s.printResult(newRotationOutput(r),
		"%s\n\nNo new key was created, because this command continued an earlier rotation.%s\n"+
			"If a key may have been stolen since that rotation began, rotate again once it is complete.",
		describeProgress(r), describeKeyAge(r))
}

func finishRotation(ctx context.Context, s *session, yes bool) error {
	var wasInProgress bool
	r, err := s.caClient().FinishRotation(ctx, adminclient.RotateOptions{
		AnyClient: yes,
		Confirm: func(plan adminclient.RotationPlan) error {
			wasInProgress = plan.State.InProgress()
			if !wasInProgress {
				return nil
			}
			s.warnf("%s\n\n", describeFinish(plan))
			if yes {
				return nil
			}
			return confirmFinish(ctx, s)
		},
		OnWait: func(reason string) { s.warnf("Waiting: %s\n", reason) },
	})
	if err != nil {
		return rotationError(ctx, err)
	}
	text := describeProgress(r)
	if !wasInProgress {
		text = describeState(r) + " Nothing was changed." + describePorts(r.Ports)
	}
	if err := s.printResult(newRotationOutput(r), "%s", text); err != nil || !trustsOtherCAs(r.Ports) {
		return err
	}
	return cli.Failf(cli.ExitError, "some members still accept client certificates from another CA")
}

func rotationError(ctx context.Context, err error) error {
	switch {
	case errors.Is(err, adminclient.ErrInterrupted):
		return cli.Fail(cli.ExitInterrupted, remedy.Attach(errors.New("interrupted"),
			"the rotation continues in the background, and ", remedy.Kvctl("cluster rotate --status"), " shows its progress"))
	case ctx.Err() != nil:
		return cli.Fail(cli.ExitInterrupted,
			remedy.Attach(errors.New("interrupted"), remedy.Kvctl("cluster rotate --status"), " shows the state"))
	}
	return err
}

// describeFinish says what ending the rotation cuts off.
func describeFinish(plan adminclient.RotationPlan) string {
	text := describeState(plan.State) + "\nThis command ends the rotation immediately. " +
		"Clients with an old certificate or ca.crt lose access, as do members that are down."
	var lostNames []string
	for _, port := range plan.CutOff.Ports {
		for _, name := range port.LostNames {
			lostNames = append(lostNames, name+" (member "+port.Member+")")
		}
	}
	return text +
		paragraph("Client ports that follow the built-in CA stop accepting the certificates of these CAs:", plan.State.ExternalCAs) +
		paragraph("These users lose access until you issue new certificates:", plan.CutOff.Users) +
		paragraph("These certificates stop working, and their keys have no new ones:", plan.CutOff.Keys) +
		paragraph("These clients are cut off until they load new files:", describeClients(plan.CutOff.Clients)) +
		paragraph("Clients can no longer connect to these names, which the members do not advertise:", lostNames) +
		paragraph("Other clients may be cut off too:", plan.CutOff.Unknown) + describePorts(plan.CutOff.Ports)
}

// confirmFinish reads only from a terminal. Any other input may be the rest of the calling script.
func confirmFinish(ctx context.Context, s *session) error {
	if !terminal.IsTerminal(s.in) {
		return cli.Failf(cli.ExitError, "the old CA is still trusted; to end the rotation without a terminal, add --yes")
	}
	reply, _ := cli.Ask(ctx, s.in, s.errs, "End the rotation? [y/N] ") // a read error counts as "no"
	if !cli.IsYes(reply) {
		return cmp.Or(ctx.Err(), cli.Failf(cli.ExitError, "canceled; the old CA is still trusted"))
	}
	return nil
}

func describeState(r adminclient.Rotation) string {
	if r.InProgress() {
		return "A CA rotation is in progress." + describeKeyAge(r)
	}
	return "No CA rotation is in progress." + describeKeyAge(r)
}

// describeKeyAge returns a sentence to append.
func describeKeyAge(r adminclient.Rotation) string {
	return " The newest CA keys date from " + r.Created.Local().Format(time.DateTime) + "."
}

func describeProgress(r adminclient.Rotation) string {
	var text string
	switch {
	case !r.InProgress() && trustsOtherCAs(r.Ports):
		text = "The CA rotation is complete, but it has not changed what every client port accepts."
	case !r.InProgress() && len(r.Unknown) > 0:
		text = "The CA rotation is complete." + paragraph("The old CA is no longer trusted, except perhaps by these members:", r.Unknown)
	case !r.InProgress():
		text = "The CA rotation is complete. The old CA is no longer trusted."
	case !r.AtLastStep():
		reasons := strings.FieldsFunc(r.Waiting, func(c rune) bool { return c == '\n' })
		text = "Members still trust the old CA." + paragraph("The rotation is waiting:", reasons)
	case len(r.ExternalCAs) > 0:
		text = fmt.Sprintf("Members now trust only the new CA for each other. Client certificates issued by %s are still accepted.\n"+
			"Reissue them all (kvctl client-certificate), and run \"kvctl cluster rotate --finish\" once the clients use the new ones.%s",
			escaped(strings.Join(r.ExternalCAs, ", ")), describeOldClients(r.Clients))
	default:
		text = describeWait(r)
	}
	return text + describePorts(r.Ports)
}

func trustsOtherCAs(ports []adminclient.ClientPort) bool {
	return slices.ContainsFunc(ports, func(p adminclient.ClientPort) bool { return len(p.OtherCAs) > 0 })
}

// describePorts lists the client ports that do not follow the built-in CA, as a paragraph to append.
func describePorts(ports []adminclient.ClientPort) string {
	var lines []string
	for _, port := range ports {
		for _, problem := range port.Problems() {
			lines = append(lines, "member "+port.Member+" "+problem)
		}
	}
	return paragraph("These client ports do not follow the built-in CA; "+adminclient.PortRemedy+":", lines)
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
		text += "\n\nIf a user is no longer needed, run instead: kvctl cluster revoke USER"
	}
	text += paragraph("The rotation waits for these keys. Reissue their certificates, or run: kvctl cluster revoke SERIAL", r.Keys)
	text += describeOldClients(r.Clients)
	if len(r.Unknown) > 0 {
		text += paragraph("The rotation cannot end automatically while the clients of a member are unknown:", r.Unknown)
		text += "\n\nStart or upgrade those members, or restart all applications and then run: kvctl cluster rotate --finish"
	}
	if !r.Until.IsZero() {
		text += "\n\nThe rotation ends at " + r.Until.Local().Format(time.DateTime) +
			", unless a client presents an old certificate again. Use --finish to end it immediately."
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
