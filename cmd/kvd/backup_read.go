package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
)

// newBackupReadCommand returns what "kvctl get --backup" runs: a RangeRequest comes on standard
// input, and its answer goes to standard output, as protobuf.
func newBackupReadCommand(t *tool) *cobra.Command {
	m := &pointInTimeFlags{}
	var keep time.Duration
	var serve bool
	cmd := &cobra.Command{
		Use:    "read <target>",
		Short:  "Answers a request of kvctl's about a point in time of a backup",
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		Run: t.run(func(_ *cobra.Command, args []string) error {
			ctx, stop := cli.InterruptContext()
			defer stop()
			if serve {
				return serveCache(ctx, args[0], m.keyFile)
			}
			return runBackupRead(ctx, t, m, args[0], keep)
		}),
	}
	m.add(cmd.Flags())
	cmd.Flags().DurationVar(&keep, "backup-cache", defaultCacheTime, "How long the database is kept for the next request; 0: not at all")
	cmd.Flags().BoolVar(&serve, "serve-cache", false, "Be the process that keeps it")
	return cmd
}

func runBackupRead(ctx context.Context, t *tool, m *pointInTimeFlags, target string, keep time.Duration) error {
	if revision, err := strconv.ParseInt(m.at, 10, 64); err == nil {
		if revision < 1 {
			return cli.Failf(cli.ExitBadArgs, "--at=%s: a revision is 1 or more", m.at)
		}
		m.at, m.revision = "", revision
	}
	if keep < 0 || keep > maxCacheTime {
		return cli.Failf(cli.ExitBadArgs, "--backup-cache=%v: want a time from 0 to %v", keep, maxCacheTime)
	}
	if _, err := m.goal(); err != nil {
		return err
	}
	request, err := untilDone(ctx, func() ([]byte, error) { return io.ReadAll(t.in) })
	if err != nil {
		return fmt.Errorf("read the request: %w", err)
	}
	o, err := t.fileOptions()
	if err != nil {
		return err
	}
	answer, err := queryCache(ctx, t, target, m, request, keep, o.Progress)
	if errors.Is(err, errNoCache) {
		answer, err = readOnce(ctx, t, target, m, request, o.Progress)
	}
	if err != nil {
		return err
	}
	if _, err := t.out.Write(answer); err != nil {
		return &cli.Error{Code: cli.ExitIO, Err: err}
	}
	return nil
}

// readOnce answers a request with a database that is made for it alone.
func readOnce(ctx context.Context, t *tool, target string, m *pointInTimeFlags, request []byte, progress backup.Progress) (answer []byte, err error) {
	history, err := m.list(ctx, target)
	if err != nil {
		return nil, err
	}
	err = m.read(ctx, t, history, progress, func(then *pastDatabase) (err error) {
		answer, err = then.serveRange(request)
		return err
	})
	return answer, err
}

// serveRange returns the RangeResponse to a RangeRequest, both as protobuf.
func (m *pastDatabase) serveRange(request []byte) ([]byte, error) {
	r := &pb.RangeRequest{}
	if err := proto.Unmarshal(request, r); err != nil {
		return nil, fmt.Errorf("read the request: %w", err)
	}
	answer, err := m.Range(r)
	if err != nil {
		return nil, err
	}
	return proto.Marshal(answer)
}
