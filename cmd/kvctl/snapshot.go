package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/atomicfile"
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
	server, err := saveSnapshot(ctx, s, c, path)
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	if err != nil {
		return s.streamFailed(c, cli.ExitInterrupted, err)
	}
	report := p.printLine
	if isOutput(path) { // standard output carries the snapshot
		report = func(format string, args ...any) error { p.warnf(format+"\n", args...); return nil }
	}
	if err := report("Snapshot saved at %s", path); err != nil {
		return err
	}
	if server != "" {
		return report("Server version %s", server)
	}
	return nil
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

// saveSnapshot saves the snapshot at path and returns the server's storage version.
func saveSnapshot(ctx context.Context, s *session, c *clientv3.Client, path string) (server string, err error) {
	err = s.monitor(ctx, s.Spec.Endpoints[0], func(ctx context.Context, m *doctor.Monitor) (err error) {
		server, err = snapshotfile.Save(ctx, snapshotfile.Options{
			Endpoint: s.Spec.Endpoints[0], Stdout: s.out, Tee: m, Logger: s.Logger,
			ExpectedSize:  func() int64 { return databaseBytes(ctx, s, c) },
			StartProgress: func(total int64) snapshotfile.Progress { return s.bar("saving", total, progress.Bytes()) },
		}, c, path)
		return err
	})
	return server, err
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

// databaseBytes returns the expected snapshot size for the progress bar. It returns 0 if no bar is
// shown or the size is unknown.
func databaseBytes(ctx context.Context, s *session, c *clientv3.Client) int64 {
	if !s.terminal {
		return 0
	}
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	// c.Status would open another connection.
	status, err := pb.NewMaintenanceClient(c.ActiveConnection()).Status(ctx, &pb.StatusRequest{}, grpc.WaitForReady(true))
	if err != nil {
		return 0
	}
	return status.DbSize
}
