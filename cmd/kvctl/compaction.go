package main

import (
	"context"
	"errors"
	"strconv"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
)

func newCompactionCommand(p *program) *cobra.Command {
	var physical bool
	cmd := &cobra.Command{
		Use:     "compaction [options] <revision>",
		Short:   "Forgets what the store held before a revision",
		GroupID: groupKV,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runCompaction(p, cmd, args, physical)
		}),
	}
	cmd.Flags().BoolVar(&physical, "physical", false, "wait until the old revisions are off the disk")
	return cmd
}

func runCompaction(p *program, cmd *cobra.Command, args []string, physical bool) error {
	if len(args) != 1 {
		return &cli.Error{
			Code: cli.ExitBadArgs, Err: errors.New("compaction command needs 1 argument"),
			Hint: "the revision before which all is forgotten; \"kvctl status\" shows the present one, with which nothing but the present stays",
		}
	}
	rev, err := strconv.ParseInt(args[0], 10, 64)
	if err != nil {
		return cli.Fail(cli.ExitError, err)
	}
	var opts []clientv3.CompactOption
	if physical {
		opts = append(opts, clientv3.WithCompactPhysical())
	}
	return p.call(cmd, func(ctx context.Context, c *clientv3.Client) error {
		if _, err := c.Compact(ctx, rev, opts...); err != nil {
			return err
		}
		return p.printLine("compacted revision %d", rev)
	})
}
