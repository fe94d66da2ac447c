package main

import (
	"context"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
)

func newDowngradeCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "downgrade <subcommand>",
		Aliases: []string{"do"},
		Short:   "Readies the cluster for an older version",
		GroupID: groupCluster,
	}
	group.AddCommand(
		&cobra.Command{
			Use:   "validate <version>",
			Short: "Tells whether the cluster could go to an older version",
			Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
				return runDowngradeTo(p, cmd, args, clientv3.DowngradeValidate, "validate")
			}),
		},
		&cobra.Command{
			Use:   "enable <version>",
			Short: "Has all members write what the older version can read",
			Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
				return runDowngradeTo(p, cmd, args, clientv3.DowngradeEnable, "enable")
			}),
		},
		&cobra.Command{
			Use:   "cancel",
			Short: "Ends a downgrade that is under way",
			Run: p.run(func(p *program, cmd *cobra.Command, _ []string) error {
				return runDowngrade(p, cmd, clientv3.DowngradeCancel, "cancel", "")
			}),
		},
	)
	return group
}

func runDowngradeTo(p *program, cmd *cobra.Command, args []string, action clientv3.DowngradeAction, name string) error {
	switch {
	case len(args) < 1:
		return cli.Failf(cli.ExitBadArgs, "TARGET_VERSION not provided")
	case len(args) > 1:
		return cli.Failf(cli.ExitBadArgs, "too many arguments")
	case args[0] == "":
		return cli.Failf(cli.ExitBadArgs, "target version not provided")
	}
	return runDowngrade(p, cmd, action, name, args[0])
}

func runDowngrade(p *program, cmd *cobra.Command, action clientv3.DowngradeAction, name, version string) error {
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (downgradeAnswer, error) {
		resp, err := c.Downgrade(ctx, action, version)
		return downgradeAnswer{(*pb.DowngradeResponse)(resp), name}, err
	})
}

// downgradeAnswer has no fields form; neither has etcdctl's.
type downgradeAnswer struct {
	*pb.DowngradeResponse

	action string
}

func (a downgradeAnswer) simple(g *page) {
	g.linef("Downgrade %s success, cluster version %s", a.action, a.GetVersion())
}

func (a downgradeAnswer) json(bool) any          { return a.DowngradeResponse }
func (a downgradeAnswer) message() proto.Message { return a.DowngradeResponse }
