package main

import (
	"context"
	"net/http"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/clock"
)

// rotation is the progress of a CA rotation.
type rotation struct {
	Step     string
	Waiting  string
	Members  bool // still trust the authority before
	Programs []string
	Until    time.Time // programs have new certificates, and time to use them
	// Elsewhere are authorities before whose keys are lost: which programs have their certificates is not known.
	Elsewhere []string
}

// Steps of a CA rotation, as the local API names them.
const (
	rotationIdle     = ""
	rotationTrustNew = "introducing"
	rotationSignNew  = "replacing"
)

func newRotateCommand(p *program) *cobra.Command {
	var now bool
	cmd := &cobra.Command{
		Use:   "rotate",
		Short: "Rotates the cluster's authority while everything serves",
		Long: `Rotates the cluster's authority while everything serves: all members trust the next
one, then get certificates from it, then forget the one before. Do so when the disk of
a host that holds the authority may have been read by others.

The command may be stopped and run again at any point: the members go on by themselves.
Programs keep their certificates until they have new ones ("kvctl client-certificate"), and
the authority before is trusted for them alone. With --now it is not: programs with old
certificates, and members that are away, are cut off.`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			ctx, cancel := cli.InterruptContext()
			defer cancel()
			return rotate(ctx, s, now)
		}),
	}
	cmd.Flags().BoolVar(&now, "now", false, "do not wait for members that are away, nor for programs")
	return cmd
}

func rotate(ctx context.Context, s *session, now bool) error {
	post := func(question map[string]bool) (r rotation, err error) {
		return r, s.callLocalAPI(http.MethodPost, "/rotation", question, &r)
	}
	r, err := post(map[string]bool{"begin": true})
	reported := ""
	for ; err == nil; r, err = post(nil) {
		switch {
		case r.Step == rotationIdle:
			return s.printLine("The cluster has another authority. The one before is trusted no more.")
		case now && (r.Waiting != "" || !r.Members): // the members that are up have completed the step
			if _, err := post(map[string]bool{"now": true}); err != nil {
				return err
			}
		case r.Step == rotationSignNew && !r.Members && len(r.Elsewhere) > 0:
			return s.printLine("Members trust the next authority alone. Programs are still known by certificates of %s. Make new ones for all of them\n"+
				"(kvctl client-certificate), and run this with --now when they use them.", strings.Join(r.Elsewhere, ", "))
		case r.Step == rotationSignNew && !r.Members && !r.Until.IsZero():
			return s.printLine("Members trust the next authority alone, and programs have certificates from it. The one before is trusted until\n"+
				"%s for programs that do not use them yet; --now ends that.", r.Until.Local().Format(time.DateTime))
		case r.Step != rotationTrustNew && !r.Members && len(r.Programs) > 0:
			return s.printLine("Members trust the next authority alone. The one before is trusted still for programs that have certificates from it.\n"+
				"Make new ones: kvctl client-certificate %s", strings.Join(r.Programs, "\n                kvctl client-certificate "))
		}
		if r.Waiting != "" && r.Waiting != reported {
			reported = r.Waiting
			s.warnf("Waiting: %s\n", reported)
		}
		if clock.Sleep(ctx, 500*time.Millisecond) != nil {
			return cli.Failf(cli.ExitInterrupted, "stopped looking; the members go on by themselves, and this command shows how far they are")
		}
	}
	return err
}
