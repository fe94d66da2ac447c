package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/base/terminal"
	"kvd/internal/base/textfile"
	"kvd/internal/client/apiclient"
)

var errEmptyPassword = errors.New("empty password")

// userAddOptions holds the flags of "user add".
type userAddOptions struct {
	interactive bool
	password    string
	none        bool // the user has no password and authenticates with a certificate
}

func newUserCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "user <subcommand>",
		Aliases: []string{"u"},
		Short:   "Manages users and their roles",
		Long: `Manages users, their passwords and their roles.

$ kvctl user add alice
$ kvctl user grant-role alice app`,
		GroupID: groupAuth,
	}
	var o userAddOptions
	add := &cobra.Command{
		Use:   "add <user name or user:password> [options]",
		Short: "Creates a user",
		Long: `Creates a user. By default, kvctl prompts for the password twice. With
--interactive=false, it reads the password from the first word of standard input. You can
also give the password on the command line, but other users of this host may see it there.

A user created with --no-password can authenticate only with a client certificate whose
common name is the user name.
`,
		Run: p.run(withName(func(p *program, cmd *cobra.Command, user string) error { return runUserAdd(p, cmd, user, &o) })),
	}
	add.Flags().BoolVar(&o.interactive, "interactive", true, "prompt for the password; if false, read it from standard input")
	add.Flags().StringVar(&o.password, "new-user-password", "", "password of the new user")
	add.Flags().BoolVar(&o.none, "no-password", false, "create a user that can authenticate only with a client certificate")

	var interactive bool
	passwd := &cobra.Command{
		Use:   "passwd <user name> [options]",
		Short: "Changes a user's password",
		Long: `Changes a user's password.

The change has no effect on a user created with --no-password. kvctl therefore tries
the new password once, and warns if the user cannot log in with a password. This check
works only while authentication is enabled.
`,
		Run: p.run(withName(func(p *program, cmd *cobra.Command, user string) error {
			return runUserPassword(p, cmd, user, interactive)
		})),
	}
	passwd.Flags().BoolVar(&interactive, "interactive", true, "prompt for the password; if false, read it from standard input")

	var detail bool
	get := &cobra.Command{
		Use:   "get <user name> [options]",
		Short: "Shows a user's roles",
		Run:   p.run(withName(func(p *program, cmd *cobra.Command, user string) error { return runUserGet(p, cmd, user, detail) })),
	}
	get.Flags().BoolVar(&detail, "detail", false, "also show the permissions of each role")
	group.AddCommand(add, passwd, get,
		&cobra.Command{
			Use: "delete <user name>", Short: "Deletes a user", Run: p.run(withName(runUserDelete)),
			Long: "Deletes a user, and revokes the user's client certificates from the built-in CA.",
		},
		&cobra.Command{Use: "list", Short: "Lists all users", Run: p.run(runUserList)},
		&cobra.Command{Use: "grant-role <user name> <role name>", Short: "Grants a role to a user", Run: p.run(runUserGrant)},
		&cobra.Command{Use: "revoke-role <user name> <role name>", Short: "Revokes a role from a user", Run: p.run(runUserRevoke)},
	)
	return group
}

// withName adapts a command whose only argument is a user or role name.
func withName(run func(p *program, cmd *cobra.Command, name string) error) command {
	return func(p *program, cmd *cobra.Command, args []string) error {
		if len(args) != 1 {
			return cli.Failf(cli.ExitBadArgs, "%s %s command requires %[1]s name as its argument", cmd.Parent().Name(), cmd.Name())
		}
		return run(p, cmd, args[0])
	}
}

func runUserAdd(p *program, cmd *cobra.Command, user string, o *userAddOptions) (err error) {
	password := o.password
	if !o.none && password == "" {
		name, given, found := strings.Cut(user, ":")
		switch {
		case !found:
			password, err = p.readNewPassword(user, o.interactive)
		case name == "":
			err = errors.New("empty user name is not allowed")
		case given == "":
			err = errEmptyPassword
		default:
			user, password = name, given
		}
	}
	if err != nil {
		return cli.Fail(cli.ExitBadArgs, err)
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.UserAddWithOptions(ctx, user, password, &clientv3.UserAddOptions{NoPassword: o.none})
		return emptyView{(*pb.AuthUserAddResponse)(resp), fmt.Sprintf("User %s created", user)}, err
	})
}

// readNewPassword prompts for a password twice. If interactive is false, it reads one word from
// standard input instead.
func (p *program) readNewPassword(user string, interactive bool) (password string, err error) {
	if !interactive {
		_, err := fmt.Fscanf(bounded.NewReader(p.in, bounded.ReplyBytes), "%s", &password)
		if bounded.IsTooLarge(err) {
			return "", fmt.Errorf("read the password: %w", err)
		}
		password, err = textfile.Password(password) // After any other error, the password is empty.
		if err == nil && password == "" {
			return "", fmt.Errorf("%w: no password on standard input", errEmptyPassword)
		}
		return password, err
	}
	password, err = terminal.PromptPassword(fmt.Sprintf("Password of %s: ", user), p.in, p.textOutput())
	if err != nil {
		return "", fmt.Errorf("failed to ask password: %w", err)
	}
	if password == "" {
		return "", errEmptyPassword
	}
	again, err := terminal.PromptPassword(fmt.Sprintf("Type password of %s again for confirmation: ", user), p.in, p.textOutput())
	if err != nil {
		return "", fmt.Errorf("failed to ask password: %w", err)
	}
	if password != again {
		return "", errors.New("given passwords are different")
	}
	return password, nil
}

func runUserPassword(p *program, cmd *cobra.Command, user string, interactive bool) error {
	password, err := p.readNewPassword(user, interactive)
	if err != nil {
		return cli.Fail(cli.ExitBadArgs, err)
	}
	s, err := p.prepare(cmd, emptyView{})
	if err != nil {
		return err
	}
	var resp *clientv3.AuthUserChangePasswordResponse
	err = s.call(func(ctx context.Context, c *clientv3.Client) (err error) {
		resp, err = c.UserChangePassword(ctx, user, password)
		return err
	})
	if err != nil {
		return err
	}
	if err := p.print(emptyView{(*pb.AuthUserChangePasswordResponse)(resp), "Password updated"}); err != nil {
		return err
	}
	s.Spec.Auth = &clientv3.AuthConfig{Username: user, Password: password}
	if _, err := apiclient.LoginAtAny(s.Spec.Endpoints, s.silenceLog().LoginAt); apiclient.IsNoPasswordUser(err) {
		p.warnf("Warning: user %s was created with --no-password, so the new password will not work; "+
			"use a client certificate, or a user that was created with a password\n", user)
	}
	return nil
}

func runUserDelete(p *program, cmd *cobra.Command, user string) error {
	err := callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.UserDelete(ctx, user)
		return emptyView{(*pb.AuthUserDeleteResponse)(resp), fmt.Sprintf("User %s deleted", user)}, err
	})
	if err == nil {
		p.printHint("kvd 2.0.0 and later revoke a deleted user's certificates from the built-in CA; revoke any others yourself")
	}
	return err
}

func runUserList(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 0 {
		return cli.Failf(cli.ExitBadArgs, "user list command requires no arguments")
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (usersView, error) {
		resp, err := c.UserList(ctx)
		return usersView{(*pb.AuthUserListResponse)(resp)}, err
	})
}

func runUserGrant(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 2 {
		return cli.Failf(cli.ExitBadArgs, "user grant command requires user name and role name as its argument")
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.UserGrantRole(ctx, args[0], args[1])
		return emptyView{(*pb.AuthUserGrantRoleResponse)(resp), fmt.Sprintf("Role %s is granted to user %s", args[1], args[0])}, err
	})
}

func runUserRevoke(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 2 {
		return cli.Failf(cli.ExitBadArgs, "user revoke-role requires user name and role name as its argument")
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.UserRevokeRole(ctx, args[0], args[1])
		return emptyView{(*pb.AuthUserRevokeRoleResponse)(resp), fmt.Sprintf("Role %s is revoked from user %s", args[1], args[0])}, err
	})
}

func runUserGet(p *program, cmd *cobra.Command, user string, detail bool) error {
	if !detail {
		return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (textView, error) {
			resp, err := c.UserGet(ctx, user)
			r := (*pb.AuthUserGetResponse)(resp)
			return textView{r, strings.Join(append([]string{"User: " + user + "\nRoles:"}, r.GetRoles()...), " ")}, err
		})
	}
	return p.call(cmd, func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.UserGet(ctx, user)
		if err != nil {
			return err
		}
		if err := p.printLine("User: %s", user); err != nil {
			return err
		}
		for _, role := range resp.Roles {
			if err := p.printLine(""); err != nil {
				return err
			}
			resp, err := c.RoleGet(ctx, role)
			if err != nil {
				return err
			}
			if err := p.print(roleView{AuthRoleGetResponse: (*pb.AuthRoleGetResponse)(resp), name: role}); err != nil {
				return err
			}
		}
		return nil
	}, roleView{})
}

type usersView struct{ *pb.AuthUserListResponse }

func (v usersView) simple(out *outputBuffer) {
	for _, user := range v.GetUsers() {
		out.line(user)
	}
}
