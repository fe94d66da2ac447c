package main

import (
	"context"
	"errors"
	"strconv"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
)

func newCompactionCommand(p *program) *cobra.Command {
	var physical bool
	cmd := &cobra.Command{
		Use:   "compaction [options] <revision>",
		Short: "Discards the key history before a revision",
		Long: `Discards the key history before a revision. Pass "current" as the revision to
discard all history.`,
		Example: `  kvctl compaction 81234
  kvctl compaction --physical current`,
		GroupID: groupKV,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runCompaction(p, cmd, args, physical)
		}),
	}
	cmd.Flags().BoolVar(&physical, "physical", false, "wait until the old revisions are removed from the database file")
	return cmd
}

func runCompaction(p *program, cmd *cobra.Command, args []string, physical bool) error {
	if len(args) != 1 {
		return &cli.Error{
			Code: cli.ExitBadArgs, Err: errors.New("compaction command needs 1 argument"),
			Hint: "specify the oldest revision to keep; to discard all history, use \"kvctl compaction current\"",
		}
	}
	current := args[0] == "current"
	rev, err := strconv.ParseInt(args[0], 10, 64)
	if err != nil && !current {
		return cli.Fail(cli.ExitError, err)
	}
	var opts []clientv3.CompactOption
	if physical {
		opts = append(opts, clientv3.WithCompactPhysical())
	}
	return p.call(cmd, func(ctx context.Context, c *clientv3.Client) error {
		if current {
			now, err := c.Get(ctx, "\x00", clientv3.WithCountOnly())
			if err != nil {
				return err
			}
			rev = now.Header.GetRevision()
		}
		_, err := c.Compact(ctx, rev, opts...)
		if err != nil && (!current || !errors.Is(err, rpctypes.ErrCompacted)) { // No history is left in that case, either.
			return err
		}
		return p.printLine("compacted revision %d", rev)
	})
}
