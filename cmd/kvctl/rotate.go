package main

import (
	"context"
	"net/http"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
)

// rotation is how far the exchange of the authority is.
type rotation struct {
	Step     string
	Waiting  string
	Members  bool // still trust the authority before
	Programs []string
	Until    time.Time // programs have new certificates, and time to use them
	// Elsewhere are authorities before whose keys are lost: which programs have their certificates is not known.
	Elsewhere []string
}

// Steps of an exchange.
const (
	rotationSteady      = ""
	rotationIntroducing = "introducing"
	rotationReplacing   = "replacing"
)

func newRotateCommand(p *program) *cobra.Command {
	var now bool
	cmd := &cobra.Command{
		Use:   "rotate",
		Short: "Exchanges the cluster's authority while everything serves",
		Long: `Exchanges the cluster's authority while everything serves: all members trust the next
one, then get certificates from it, then forget the one before. Do so when the disk of
a host that holds the authority may have been read by others.

The command may be stopped and run again at any point: the members go on by themselves.
Programs keep their certificates until they have new ones ("kvctl client-certificate"), and
the authority before is trusted for them alone. With --now it is not: programs with old
certificates, and members that are away, are cut off.`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			ctx, cancel := signalContext()
			defer cancel()
			return rotate(ctx, s, now)
		}),
	}
	cmd.Flags().BoolVar(&now, "now", false, "do not wait for members that are away, nor for programs")
	return cmd
}

func rotate(ctx context.Context, s *session, now bool) error {
	ask := func(question map[string]bool) (r rotation, err error) {
		return r, s.administer(http.MethodPost, "/rotation", question, &r)
	}
	r, err := ask(map[string]bool{"begin": true})
	told := ""
	for ; err == nil; r, err = ask(nil) {
		switch {
		case r.Step == rotationSteady:
			return s.say("The cluster has another authority. The one before is trusted no more.")
		case now && (r.Waiting != "" || !r.Members): // who is there has what the step brings
			if _, err := ask(map[string]bool{"now": true}); err != nil {
				return err
			}
		case r.Step == rotationReplacing && !r.Members && len(r.Elsewhere) > 0:
			return s.say("Members trust the next authority alone. Programs are still known by certificates of %s. Make new ones for all of them\n"+
				"(kvctl client-certificate), and run this with --now when they use them.", strings.Join(r.Elsewhere, ", "))
		case r.Step == rotationReplacing && !r.Members && !r.Until.IsZero():
			return s.say("Members trust the next authority alone, and programs have certificates from it. The one before is trusted until\n"+
				"%s for programs that do not use them yet; --now ends that.", r.Until.Local().Format(time.DateTime))
		case r.Step != rotationIntroducing && !r.Members && len(r.Programs) > 0:
			return s.say("Members trust the next authority alone. The one before is trusted still for programs that have certificates from it.\n"+
				"Make new ones: kvctl client-certificate %s", strings.Join(r.Programs, "\n                kvctl client-certificate "))
		}
		if r.Waiting != "" && r.Waiting != told {
			told = r.Waiting
			s.warnf("Waiting: %s\n", told)
		}
		select {
		case <-time.After(500 * time.Millisecond):
		case <-ctx.Done():
			return cli.Failf(cli.ExitInterrupted, "stopped looking; the members go on by themselves, and this command shows how far they are")
		}
	}
	return err
}
