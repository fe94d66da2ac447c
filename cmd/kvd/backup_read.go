package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/base/bounded"
)

// newBackupReadCommand returns the hidden command that "kvctl get --backup" runs. It reads a
// RangeRequest from standard input and writes the RangeResponse to standard output, both in
// protobuf encoding.
func newBackupReadCommand(t *tool) *cobra.Command {
	point := &pointInTimeFlags{}
	var keep time.Duration
	var serve bool
	cmd := &cobra.Command{
		Use:    "read <target>",
		Short:  "Serves a range request from a backup for kvctl",
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		Run: t.run(func(_ *cobra.Command, args []string) error {
			ctx, stop := cli.InterruptContext()
			defer stop()
			if serve {
				return newCacheServer(args[0], point.keyFile).Run(ctx)
			}
			return runBackupRead(ctx, t, point, args[0], keep)
		}),
	}
	point.add(cmd.Flags())
	cmd.Flags().DurationVar(&keep, "backup-cache", restore.DefaultCacheTime,
		"How long to keep the database for the next request; 0 disables the cache")
	cmd.Flags().BoolVar(&serve, "serve-cache", false, "Run as the cache server")
	return cmd
}

func runBackupRead(ctx context.Context, t *tool, point *pointInTimeFlags, target string, keep time.Duration) error {
	if revision, err := strconv.ParseInt(point.at, 10, 64); err == nil {
		if revision < 1 {
			return cli.Failf(cli.ExitBadArgs, "--at=%s: a revision must be at least 1", point.at)
		}
		point.at = ""
		point.revision = revision
	}
	if keep < 0 || keep > restore.MaxCacheTime {
		return cli.Failf(cli.ExitBadArgs, "--backup-cache=%v: want a duration from 0 to %v", keep, restore.MaxCacheTime)
	}
	goal, err := point.goal()
	if err != nil {
		return err
	}
	if !goal.Time.IsZero() {
		point.at = goal.String() // The cache server may have been started in another time zone.
	}
	request, err := untilDone(ctx, func() ([]byte, error) { return bounded.ReadAll(t.in, bounded.FileBytes) })
	if err != nil {
		return fmt.Errorf("read the request: %w", err)
	}
	o, err := t.fileOptions()
	if err != nil {
		return err
	}
	response, err := restore.QueryCache(ctx, restore.CacheQuery{
		Target: target, KeyFile: point.keyFile, Request: request, Keep: keep,
		Selection: restore.Selection{
			At:         point.at,
			Before:     point.before,
			Generation: point.generation,
			Revision:   point.revision,
		},
		Stderr: t.errs, Terminal: t.terminal, Progress: o.Progress,
	})
	if failure, ok := errors.AsType[*restore.CacheError](err); ok {
		return cli.Fail(failure.ExitCode, failure)
	}
	if errors.Is(err, restore.ErrNoCache) {
		response, err = readOnce(ctx, t, target, point, request, o.Progress)
	}
	if err != nil {
		return err
	}
	if _, err := t.out.Write(response); err != nil {
		return &cli.Error{Code: cli.ExitIO, Err: err}
	}
	return nil
}

// newCacheServer returns the cache server for the backup at target.
func newCacheServer(target, keyFile string) restore.CacheServer {
	flagsOf := func(s restore.Selection) *pointInTimeFlags {
		return &pointInTimeFlags{at: s.At, revision: s.Revision, before: s.Before, generation: s.Generation, keyFile: keyFile}
	}
	return restore.CacheServer{
		KeyFile: keyFile,
		List: func(ctx context.Context, s restore.Selection) (*backup.History, error) {
			return flagsOf(s).list(ctx, target)
		},
		Open: func(
			ctx context.Context, s restore.Selection, h *backup.History, reader *restore.Reader, stderr io.Writer,
		) (*restore.Database, error) {
			past, err := flagsOf(s).open(ctx, &tool{errs: stderr, now: time.Now}, h, reader)
			if err != nil {
				return nil, err
			}
			return past.Database, nil
		},
		ExitCode: func(err error) int { return cli.AsError(err).Code },
	}
}

// readOnce serves a request without the cache, from a database that it builds and then discards.
func readOnce(
	ctx context.Context, t *tool, target string, point *pointInTimeFlags, request []byte, progress restore.Progress,
) (response []byte, err error) {
	history, err := point.list(ctx, target)
	if err != nil {
		return nil, err
	}
	err = point.read(ctx, t, history, progress, func(past *pastDatabase) (err error) {
		response, err = restore.ServeRange(past.Database, request)
		return err
	})
	return response, err
}
