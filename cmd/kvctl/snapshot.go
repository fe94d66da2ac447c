package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/atomicfile"
	"kvd/internal/base/clock"
	"kvd/internal/base/terminal"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/snapshotfile"
	"kvd/internal/doctor"
)

func newSnapshotCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "snapshot <subcommand>",
		Aliases: []string{"s"},
		Short:   "Saves database snapshots",
		Long: `Saves a snapshot of a member's database to a file. Use "kvd snapshot status" to inspect
the file and "kvd snapshot restore" to restore a cluster from it.
`,
		GroupID: groupCluster,
	}
	group.AddCommand(newSnapshotFileCommands(p)...)
	group.AddCommand(&cobra.Command{
		Use:   "save <filename>",
		Short: "Saves a snapshot of a member's database to a file",
		Long: `Saves a point-in-time snapshot of one member's database. Of several endpoints, kvctl uses the
first healthy one. Without quorum, specify exactly one. The file is compatible with etcd's tools.

A member without a leader may lack recent writes. kvctl saves its snapshot, but exits with 1.
Under the name etcdctl, it only prints a warning.

The snapshot is downloaded to <filename>.part, and is renamed after it has been verified
and synced to disk. If <filename> is -, the snapshot is written to standard output.

Unless you set --command-timeout, kvctl waits as long as the member responds, and fails
after 20 seconds without a response. It reports the reason for a long wait on standard
error.`,
		Example: `  kvctl snapshot save /var/backups/kvd.db
  kvctl --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=me.crt --key=me.key snapshot save kvd.db`,
		Run: p.run(runSnapshotSave),
	})
	return group
}

func runSnapshotSave(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "snapshot save expects one argument <filename>")
	}
	s, err := p.prepare(cmd)
	if err != nil {
		return err
	}
	path, err := p.outputPath(args[0])
	if err != nil {
		return err
	}
	if err := s.CheckFiles(); err != nil {
		return err
	}
	if err := s.selectSnapshotSource(); err != nil {
		return err
	}
	ctx, cancel, err := s.longContext(cmd, s.Spec.Endpoints[0])
	if err != nil {
		return s.clusterError(cli.ExitInterrupted, err)
	}
	defer cancel()
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM) // so that the .part file is removed
	defer stop()

	c, err := s.Dial(s.Logger.Named("client"), s.Spec.Endpoints...)
	if err != nil {
		return withExitCode(cli.ExitInterrupted, err)
	}
	defer closeClient(c)
	// Connect now, so that the cause of a connection failure is known even if other requests use up
	// the timeout.
	c.ActiveConnection().Connect()
	if _, limited := ctx.Deadline(); !limited {
		if err := s.AwaitConnection(c); err != nil {
			return s.clusterError(cli.ExitInterrupted, err)
		}
	}
	saved, err := saveSnapshot(ctx, s, c, path)
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	if err != nil {
		return s.streamFailed(c, cli.ExitInterrupted, err)
	}
	return saved.report(p, path)
}

// savedSnapshot describes a complete download.
type savedSnapshot struct {
	server string // the server's storage version
	stale  error  // why the snapshot may lack writes; nil if the member had a leader
}

type snapshotOutput struct {
	File       string `json:"file"`
	Version    string `json:"storage_version,omitempty"`
	MayBeStale bool   `json:"may_be_stale"`
}

// report prints the result, and returns an error if the snapshot may be stale.
func (s savedSnapshot) report(p *program, path string) error {
	text := "Snapshot saved at " + path
	if s.server != "" {
		text += "\nServer version " + s.server
	}
	if isOutput(path) { // standard output carries the snapshot
		p.warnf("%s\n", text)
	} else if err := p.printResult(snapshotOutput{path, s.server, s.stale != nil}, "%s", text); err != nil {
		return err
	}
	if s.stale == nil {
		return nil
	}
	err := cli.Failf(cli.ExitError, "the snapshot is intact, but may lack recent writes, because %v; "+
		"if the cluster has quorum, save another one from a healthy member", s.stale)
	if p.etcdctl {
		p.warnf("Warning: %v\n", err)
		return nil
	}
	return err
}

// selectSnapshotSource reduces the session's endpoints to one.
func (s *session) selectSnapshotSource() error {
	switch len(s.Spec.Endpoints) {
	case 0:
		return cli.Failf(cli.ExitInterrupted, "no endpoint is specified")
	case 1:
		return nil
	}
	endpoint, err := s.SnapshotSource()
	if err != nil {
		return s.clusterError(cli.ExitInterrupted,
			fmt.Errorf("found no healthy member (to skip this check, specify only one endpoint):\n%w", err))
	}
	s.Spec.Endpoints = []string{endpoint}
	return nil
}

// saveSnapshot saves the snapshot at path.
func saveSnapshot(ctx context.Context, s *session, c *clientv3.Client, path string) (saved savedSnapshot, err error) {
	err = s.monitor(ctx, s.Spec.Endpoints[0], func(ctx context.Context, m *doctor.Monitor) (err error) {
		saved.server, err = snapshotfile.Save(ctx, snapshotfile.Options{
			Endpoint: s.Spec.Endpoints[0], Stdout: s.out, Tee: m, Logger: s.Logger,
			Inspect: func() (size int64, isOutdated bool) {
				if s.etcdctl {
					return 0, false
				}
				size, hasWaited, err := awaitLeader(ctx, s, c)
				saved.stale = err
				return size, hasWaited && err == nil
			},
			StartProgress: func(total int64) snapshotfile.Progress { return s.bar("saving", total, progress.Bytes()) },
		}, c, path)
		return err
	})
	if err == nil && s.etcdctl { // The check only warns, so it must not use up the download's time.
		ctx, cancel := context.WithTimeout(ctx, s.Timeout)
		defer cancel()
		_, _, saved.stale = awaitLeader(ctx, s, c)
	}
	return saved, err
}

// outputPath returns the output file for an argument, where "-" means standard output. It returns
// an error if binary data would be written to a terminal.
func (p *program) outputPath(name string) (path string, err error) {
	if name == "-" {
		name = "/dev/stdout"
	}
	if isOutput(name) && terminal.IsTerminal(p.out) {
		return "", cli.Failf(cli.ExitBadArgs, "cannot write binary data to a terminal; specify a file or redirect standard output")
	}
	return name, nil
}

// isOutput reports whether path refers to this process's standard output.
func isOutput(path string) bool {
	target, err := atomicfile.Find(path)
	return err == nil && atomicfile.IsStdout(target.Path)
}

// electionWait is the longest wait for a leader before a download.
const electionWait = 5 * time.Second

// awaitLeader returns the size of the member's database, and an error unless the member has a leader.
// It waits for an ordinary election, but leaves half of the timeout for the download.
func awaitLeader(ctx context.Context, s *session, c *clientv3.Client) (size int64, hasWaited bool, err error) {
	maintenance := pb.NewMaintenanceClient(c.ActiveConnection()) // c.Status would open another connection.
	wait := clock.Backoff{Delay: 100 * time.Millisecond, Limit: min(s.Timeout/2, electionWait)}
	err = wait.Retry(ctx, func(time.Duration) (bool, error) {
		status, err := maintenance.Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true))
		if err != nil {
			return false, fmt.Errorf("the member at %s did not tell whether it has a leader (%w)", s.Spec.Endpoints[0], err)
		}
		size = status.GetDbSize()
		if status.GetLeader() == 0 {
			hasWaited = true
			return true, fmt.Errorf("the member at %s has no leader", s.Spec.Endpoints[0])
		}
		return false, nil
	})
	return size, hasWaited, err
}
