package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/internal/client/apiclient"
)

func newAuthCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:   "auth <subcommand>",
		Short: "Enables or disables authentication",
		Long: `Enables or disables authentication, or shows whether it is enabled.

While authentication is disabled, every client that can connect has full access.
The user root must exist before you enable authentication:

$ kvctl user add root
$ kvctl auth enable
$ kvctl --user root auth status`,
		GroupID: groupAuth,
	}
	group.AddCommand(
		&cobra.Command{
			Use:   "enable",
			Short: "Enables authentication",
			Long: `Enables authentication. The user root must already exist. If necessary, this command
creates the root role and grants it to that user.
`,
			Run: p.run(switchAuth(apiclient.EnableAuth, "Authentication Enabled")),
		},
		&cobra.Command{Use: "disable", Short: "Disables authentication", Run: p.run(switchAuth(disableAuth, "Authentication Disabled"))},
		&cobra.Command{Use: "status", Short: "Shows whether authentication is enabled", Run: p.run(runAuthStatus)},
	)
	return group
}

// switchAuth returns a command that runs change and then prints the message done.
func switchAuth(change request, done string) command {
	return func(p *program, cmd *cobra.Command, args []string) error {
		if err := noArguments("auth "+cmd.Name(), args); err != nil {
			return err
		}
		if err := p.call(cmd, change); err != nil {
			return err
		}
		return p.printDone(done + "\n")
	}
}

func disableAuth(ctx context.Context, c *clientv3.Client) error {
	_, err := c.AuthDisable(ctx)
	return err
}

func runAuthStatus(p *program, cmd *cobra.Command, args []string) error {
	if err := noArguments("auth status", args); err != nil {
		return err
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (textView, error) {
		resp, err := c.AuthStatus(ctx)
		r := (*pb.AuthStatusResponse)(resp)
		return textView{r, fmt.Sprintf("Authentication Status: %t\nAuthRevision: %d", r.GetEnabled(), r.GetAuthRevision())}, err
	})
}

// emptyView prints a response that contains only a header. Its simple format is a fixed
// confirmation message.
type emptyView struct {
	resp response
	text string
}

func (v emptyView) simple(out *outputBuffer) { out.line(v.text) }
func (v emptyView) fields(out *outputBuffer) { out.header(v.resp.GetHeader()) }
func (v emptyView) message() proto.Message   { return v.resp }
