package main

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/doctor"
)

func newDefragCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "defrag",
		Short: "Defragments the database file of each endpoint",
		Long: `Defragments the database file of each endpoint, one at a time, to release unused space.

By default, kvctl waits as long as the member responds, and reports the reason for a long
wait on standard error. It skips a member that has not responded for 20 seconds.

If you set --command-timeout, kvctl waits until it expires. The member may then still be
defragmenting, so kvctl skips the remaining endpoints.

With authentication enabled, --cluster needs --user or the certificate of a user with the
root role. Alternatively, run the command with sudo on each member's host, without --cluster.
`,
		GroupID: groupCluster,
		Run:     p.run(runDefrag),
	}
	cmd.PersistentFlags().Bool("cluster", false, "defragment all members in the cluster's member list")
	cmd.Flags().String("data-dir", "", "passed to kvd")
	_ = cmd.Flags().MarkHidden("data-dir") // declared above; see newSnapshotFileCommands
	return cmd
}

// runDefrag defragments the endpoints sequentially, so that at most one member is defragmenting at
// a time.
func runDefrag(p *program, cmd *cobra.Command, args []string) error {
	if cmd.Flags().Changed("data-dir") {
		return runFileCommand(p, cmd, args)
	}
	s, err := p.prepare(cmd)
	if err != nil {
		return err
	}
	endpoints, err := s.targetEndpoints(cmd)
	if err == nil {
		err = s.CheckFiles()
	}
	if err != nil {
		return err
	}
	var failure error
	var left []string
	connectorFor := s.PerEndpoint()
	for _, e := range endpoints {
		took, busy, err := defragmentEndpoint(&session{p, *connectorFor(e)}, cmd, e)
		if isFatal(err, endpoints) {
			return err
		}
		if err != nil {
			p.warnf("Failed to defragment etcd member[%s]. took %s. (%v)\n", e, took, err)
			failure, left = err, append(left, e)
			if busy {
				break
			}
			continue
		}
		if err := p.printLine("Finished defragmenting etcd member[%s]. took %s", e, took); err != nil {
			return err
		}
	}
	if failure != nil {
		// each error was already printed
		return &cli.Error{Code: cli.ExitError, Hint: s.withEndpoints(left).maintenanceHint(failure)}
	}
	return nil
}

// defragmentEndpoint defragments one member. busy is true if the request timed out and the member
// may still be defragmenting.
func defragmentEndpoint(s *session, cmd *cobra.Command, endpoint string) (took time.Duration, busy bool, err error) {
	ctx, cancel, err := s.longContext(cmd, endpoint)
	if err != nil {
		return 0, false, err
	}
	defer cancel()
	c, err := s.Dial(s.Logger.Named("etcd-client"), endpoint)
	if err != nil {
		return 0, false, err
	}
	defer closeClient(c)
	if _, limited := ctx.Deadline(); !limited {
		if err := s.AwaitConnection(c); err != nil {
			return 0, false, err
		}
	}
	bar := s.bar("defragmenting "+endpoint, 0, nil)
	defer bar.Clear()
	start := time.Now()
	err = s.monitor(ctx, endpoint, func(ctx context.Context, _ *doctor.Monitor) error {
		_, err := c.Defragment(ctx, endpoint)
		return err
	})
	took = time.Since(start)
	if ctx.Err() != nil { // an unreachable member does not count as busy
		probe, cancel := s.Context()
		defer cancel()
		busy = s.CheckReachable(probe, endpoint) == nil
	}
	return took, busy, err
}
