package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"strconv"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/keyhistory"
	"kvd/internal/backup/restore"
	"kvd/internal/base/bounded"
	"kvd/internal/daemon"
)

// backupReader is the work of a hidden command that reads a backup for kvctl or the web UI.
type backupReader func(ctx context.Context, point *pointInTimeFlags, h *backup.History) error

// newBackupReaderCommand returns such a command. As in kvctl, its --at also takes a revision.
func newBackupReaderCommand(t *tool, name, short string, read backupReader) *cobra.Command {
	point := &pointInTimeFlags{}
	cmd := &cobra.Command{
		Use: name + " <target>", Short: short, Hidden: true, Args: cobra.ExactArgs(1),
		Run: t.run(func(_ *cobra.Command, args []string) error {
			if revision, err := strconv.ParseInt(point.at, 10, 64); err == nil {
				if revision < 1 {
					return cli.Failf(cli.ExitBadArgs, "--at=%s: a revision must be at least 1", point.at)
				}
				point.at = ""
				point.revision = revision
			}
			ctx, stop := cli.InterruptContext()
			defer stop()
			stopGuard := daemon.GuardChild(t.errs)
			defer stopGuard()
			h, err := point.list(ctx, args[0])
			if err != nil {
				return err
			}
			return read(ctx, point, h)
		}),
	}
	point.add(cmd.Flags())
	return cmd
}

// newBackupServeCommand returns the command behind kvctl's --backup. Its standard input is one end of
// a socket pair. It restores the backup, prints a line, and then serves gRPC on that socket.
func newBackupServeCommand(t *tool) *cobra.Command {
	return newBackupReaderCommand(t, "serve", "Serves the keys of a backup to kvctl",
		func(ctx context.Context, point *pointInTimeFlags, h *backup.History) error {
			socket, _ := t.in.(*os.File)
			conn, err := net.FileConn(socket)
			if err != nil {
				return fmt.Errorf("standard input is not a socket: %w", err)
			}
			defer conn.Close()
			return point.read(ctx, t, h, func(past *pastDatabase) error {
				if err := t.write("ready\n"); err != nil {
					return err
				}
				return past.Serve(ctx, conn)
			})
		})
}

// newBackupHistoryCommand returns the command that package keyhistory describes.
func newBackupHistoryCommand(t *tool) *cobra.Command {
	var q restore.HistoryQuery
	cmd := newBackupReaderCommand(t, "history", "Prints the history of the key on standard input for kvctl and the web UI",
		func(ctx context.Context, point *pointInTimeFlags, h *backup.History) (err error) {
			q.Key, err = cli.UntilDone(ctx, func() ([]byte, error) { return bounded.ReadAll(t.in, bounded.FileBytes) })
			if err != nil {
				return fmt.Errorf("read the key: %w", err)
			}
			if len(q.Key) == 0 {
				return cli.Failf(cli.ExitBadArgs, "the key is empty")
			}
			return printKeyHistory(ctx, t, point, h, q)
		})
	cmd.Flags().IntVar(&q.Limit, "limit", 0, "Print only this many of the newest lines")
	cmd.Flags().BoolVar(&q.NoValues, "no-values", false, "Omit the values")
	return cmd
}

func printKeyHistory(ctx context.Context, t *tool, point *pointInTimeFlags, h *backup.History, q restore.HistoryQuery) (err error) {
	dir := restore.TempDir()
	reader := restore.NewReader(h, dir)
	reader.Progress = t.fileOptions().Progress
	defer reader.Close() //nolint:errcheck // the database is discarded
	defer restore.TuneGC()()
	defer reportSkipped(t.errs, h)
	q.Until, _, err = point.find(ctx, t, h, reader)
	if err != nil {
		return err
	}
	out := bufio.NewWriterSize(t.out, 64<<10)
	encoder := json.NewEncoder(out)
	err = reader.KeyHistory(ctx, q, func(line keyhistory.Line) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		return encoder.Encode(line)
	})
	if err != nil {
		return restore.ExplainTempSpace(err, dir)
	}
	return out.Flush()
}
