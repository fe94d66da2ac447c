package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
)

// rootName is both the user and the role that may do everything.
const rootName = "root"

func newAuthCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:   "auth <subcommand>",
		Short: "Turns authentication on and off",
		Long: `Turns authentication on and off, and shows whether it is on.

While it is off, everybody who reaches the cluster may do everything. Before it
can be turned on there must be a user root:

$ kvctl user add root
$ kvctl auth enable
$ kvctl --user root auth status`,
		GroupID: groupAuth,
	}
	group.AddCommand(
		&cobra.Command{
			Use:   "enable",
			Short: "Turns authentication on",
			Long: `Turns authentication on. The role root is made and granted to the user root where
that has not been done; the user root itself must exist.
`,
			Run: p.run(switchAuth(enableAuth, "Authentication Enabled")),
		},
		&cobra.Command{Use: "disable", Short: "Turns authentication off", Run: p.run(switchAuth(disableAuth, "Authentication Disabled"))},
		&cobra.Command{Use: "status", Short: "Shows whether authentication is on", Run: p.run(runAuthStatus)},
	)
	return group
}

// switchAuth returns the command that turns authentication on or off, and then prints done.
func switchAuth(change request, done string) command {
	return func(p *program, cmd *cobra.Command, args []string) error {
		if err := noArguments("auth "+cmd.Name(), args); err != nil {
			return err
		}
		if err := p.call(cmd, change); err != nil {
			return err
		}
		return p.printLine("%s", done)
	}
}

// enableAuth turns authentication on. It makes the role root first if that is missing.
func enableAuth(ctx context.Context, c *clientv3.Client) error {
	_, err := c.AuthEnable(ctx)
	if errors.Is(err, rpctypes.ErrRootRoleNotExist) {
		if err = makeRoot(ctx, c); err == nil {
			_, err = c.AuthEnable(ctx)
		}
	}
	return err
}

func disableAuth(ctx context.Context, c *clientv3.Client) error {
	_, err := c.AuthDisable(ctx)
	return err
}

// makeRoot gives the user root the role root, which it makes if need be.
func makeRoot(ctx context.Context, c *clientv3.Client) error {
	if _, err := c.RoleAdd(ctx, rootName); err != nil && !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
		return err
	}
	_, err := c.UserGrantRole(ctx, rootName, rootName)
	return err
}

func runAuthStatus(p *program, cmd *cobra.Command, args []string) error {
	if err := noArguments("auth status", args); err != nil {
		return err
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (textAnswer, error) {
		resp, err := c.AuthStatus(ctx)
		r := (*pb.AuthStatusResponse)(resp)
		return textAnswer{r, fmt.Sprintf("Authentication Status: %t\nAuthRevision: %d", r.GetEnabled(), r.GetAuthRevision())}, err
	})
}

// emptyAnswer is a response that holds only a header, so the simple form says what was done.
type emptyAnswer struct {
	resp interface {
		proto.Message
		GetHeader() *pb.ResponseHeader
	}
	text string
}

func (a emptyAnswer) simple(g *page)         { g.line(a.text) }
func (a emptyAnswer) fields(g *page)         { g.header(a.resp.GetHeader()) }
func (a emptyAnswer) message() proto.Message { return a.resp }
