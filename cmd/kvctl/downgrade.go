package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
)

func newDowngradeCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "downgrade <subcommand>",
		Aliases: []string{"do"},
		Short:   "Manages a downgrade of the cluster version",
		GroupID: groupCluster,
	}
	group.AddCommand(
		&cobra.Command{
			Use: "validate <version>", Short: "Checks whether the cluster can be downgraded to a version",
			Run: p.run(runDowngrade),
		},
		&cobra.Command{
			Use: "enable <version>", Short: "Starts a downgrade, so that members write data the older version can read",
			Run: p.run(runDowngrade),
		},
		&cobra.Command{Use: "cancel", Short: "Cancels a downgrade in progress", Run: p.run(runDowngrade)},
	)
	return group
}

func runDowngrade(p *program, cmd *cobra.Command, args []string) error {
	action := clientv3.DowngradeCancel
	version := ""
	switch {
	case cmd.Name() == "cancel":
	case len(args) < 1:
		return cli.Failf(cli.ExitBadArgs, "TARGET_VERSION not provided")
	case len(args) > 1:
		return cli.Failf(cli.ExitBadArgs, "too many arguments")
	case args[0] == "":
		return cli.Failf(cli.ExitBadArgs, "target version not provided")
	case cmd.Name() == "enable":
		action = clientv3.DowngradeEnable
		version = args[0]
	default:
		action = clientv3.DowngradeValidate
		version = args[0]
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (textView, error) {
		resp, err := c.Downgrade(ctx, action, version)
		r := (*pb.DowngradeResponse)(resp)
		return textView{r, fmt.Sprintf("Downgrade %s success, cluster version %s", cmd.Name(), r.GetVersion())}, err
	})
}
