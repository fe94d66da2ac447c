package main

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup/restore"
	"kvd/internal/base/bounded"
)

// newBackupReadCommand returns the hidden command that "kvctl get --backup" runs. It reads a
// RangeRequest from standard input and writes the RangeResponse to standard output, both in
// protobuf encoding.
func newBackupReadCommand(t *tool) *cobra.Command {
	point := &pointInTimeFlags{}
	cmd := &cobra.Command{
		Use:    "read <target>",
		Short:  "Serves a range request from a backup for kvctl",
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		Run: t.run(func(_ *cobra.Command, args []string) error {
			ctx, stop := cli.InterruptContext()
			defer stop()
			return runBackupRead(ctx, t, point, args[0])
		}),
	}
	point.add(cmd.Flags())
	return cmd
}

func runBackupRead(ctx context.Context, t *tool, point *pointInTimeFlags, target string) error {
	if revision, err := strconv.ParseInt(point.at, 10, 64); err == nil {
		if revision < 1 {
			return cli.Failf(cli.ExitBadArgs, "--at=%s: a revision must be at least 1", point.at)
		}
		point.at = ""
		point.revision = revision
	}
	request, err := untilDone(ctx, func() ([]byte, error) { return bounded.ReadAll(t.in, bounded.FileBytes) })
	if err != nil {
		return fmt.Errorf("read the request: %w", err)
	}
	o, err := t.fileOptions()
	if err != nil {
		return err
	}
	history, err := point.list(ctx, target)
	if err != nil {
		return err
	}
	var response []byte
	err = point.read(ctx, t, history, o.Progress, func(past *pastDatabase) (err error) {
		response, err = restore.ServeRange(past.Database, request)
		return err
	})
	if err != nil {
		return err
	}
	if _, err := t.out.Write(response); err != nil {
		return &cli.Error{Code: cli.ExitIO, Err: err}
	}
	return nil
}
