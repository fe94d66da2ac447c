package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/limit/usage"
)

// noRangeEnd is the range end of an open-ended range.
const noRangeEnd = "\x00"

// rangeFlags holds the flags that extend a key to a range when a permission is granted or revoked.
type rangeFlags struct{ prefix, fromKey bool }

func (o *rangeFlags) bind(cmd *cobra.Command, what string) {
	fs := cmd.Flags()
	fs.BoolVar(&o.prefix, "prefix", false, what+" the permission for all keys with the prefix <key>")
	fs.BoolVar(&o.fromKey, "from-key", false, what+" the permission for <key> and all keys after it, in byte order")
}

// keyRange returns the range that the flags and args specify. args holds a key and an optional
// range end.
func (o *rangeFlags) keyRange(args []string) (key, end string, err error) {
	key = args[0]
	switch {
	case o.prefix && o.fromKey:
		return "", "", cli.Failf(cli.ExitBadArgs, "--from-key and --prefix flags are mutually exclusive")
	case len(args) > 1 && o.prefix:
		return "", "", cli.Failf(cli.ExitBadArgs, "unexpected endkey argument with --prefix flag")
	case len(args) > 1 && o.fromKey:
		return "", "", cli.Failf(cli.ExitBadArgs, "unexpected endkey argument with --from-key flag")
	case len(args) > 1:
		end = args[1]
	case o.fromKey, o.prefix && key == "":
		end = noRangeEnd
	case o.prefix:
		end = clientv3.GetPrefixRangeEnd(key)
	}
	if key == "" { // stored keys are never empty, so use the smallest possible key
		key = "\x00"
	}
	return key, end, nil
}

func newRoleCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:   "role <subcommand>",
		Short: "Manages roles and their permissions",
		Long: `Manages roles and their permissions. Each permission grants read, write or readwrite
access to a key, a prefix or a range of keys.

$ kvctl role add app
$ kvctl role grant-permission app readwrite app/ --prefix
$ kvctl user grant-role alice app`,
		GroupID: groupAuth,
	}
	var granted, revoked rangeFlags
	grant := &cobra.Command{
		Use:   "grant-permission [options] <role name> <permission type> <key> [endkey]",
		Short: "Grants a role access to a key or a range of keys",
		Long: `Grants a role access to a key or a range of keys. <permission type> is read, write
or readwrite.
`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error { return runRoleGrant(p, cmd, args, &granted) }),
	}
	granted.bind(grant, "grant")
	revoke := &cobra.Command{
		Use:   "revoke-permission <role name> <key> [endkey]",
		Short: "Revokes a permission from a role",
		Long: `Revokes a permission from a role. Specify exactly the key or range that was granted, as
shown by "kvctl role get". You cannot revoke part of a range.
`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runRoleRevoke(p, cmd, args, &revoked)
		}),
	}
	revoked.bind(revoke, "revoke")
	group.AddCommand(
		&cobra.Command{Use: "add <role name>", Short: "Creates a role", Run: p.run(withName(runRoleAdd))},
		&cobra.Command{Use: "delete <role name>", Short: "Deletes a role", Run: p.run(withName(runRoleDelete))},
		&cobra.Command{Use: "get <role name>", Short: "Shows the permissions and limits of a role", Run: p.run(withName(runRoleGet))},
		&cobra.Command{Use: "list", Short: "Lists all roles", Run: p.run(runRoleList)},
		grant, revoke, newRoleLimitCommand(p),
	)
	return group
}

func runRoleAdd(p *program, cmd *cobra.Command, name string) error {
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.RoleAdd(ctx, name)
		return emptyView{(*pb.AuthRoleAddResponse)(resp), fmt.Sprintf("Role %s created", name)}, err
	})
}

func runRoleDelete(p *program, cmd *cobra.Command, name string) error {
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.RoleDelete(ctx, name)
		return emptyView{(*pb.AuthRoleDeleteResponse)(resp), fmt.Sprintf("Role %s deleted", name)}, err
	})
}

func runRoleGet(p *program, cmd *cobra.Command, name string) error {
	a := roleView{name: name}
	s, err := p.prepare(cmd, a)
	if err != nil {
		return err
	}
	err = s.call(func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.RoleGet(ctx, name)
		a.AuthRoleGetResponse = (*pb.AuthRoleGetResponse)(resp)
		return err
	})
	if err != nil {
		return err
	}
	if len(usage.LimitsIn(a.GetPerm())) > 0 {
		// Only kvd reports usage, and only to administrators. If the request fails, print the
		// limits without usage and without a warning.
		_ = s.silenceLog().call(func(ctx context.Context, c *clientv3.Client) error {
			report, err := apiclient.FetchUsage(ctx, c)
			a.used = slices.DeleteFunc(report.Limits, func(u usage.LimitUsage) bool { return u.Role != name })
			return err
		})
	}
	return p.print(a)
}

func runRoleList(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 0 {
		return cli.Failf(cli.ExitBadArgs, "role list command requires no arguments")
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (rolesView, error) {
		resp, err := c.RoleList(ctx)
		return rolesView{(*pb.AuthRoleListResponse)(resp)}, err
	})
}

func runRoleGrant(p *program, cmd *cobra.Command, args []string, o *rangeFlags) error {
	if len(args) < 3 {
		return cli.Failf(cli.ExitBadArgs, "role grant command requires role name, permission type, and key [endkey] as its argument")
	}
	kind, err := clientv3.StrToPermissionType(args[1])
	if err != nil {
		return cli.Fail(cli.ExitBadArgs, err)
	}
	key, end, err := o.keyRange(args[2:])
	if err != nil {
		return err
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.RoleGrantPermission(ctx, args[0], key, end, kind)
		return emptyView{(*pb.AuthRoleGrantPermissionResponse)(resp), fmt.Sprintf("Role %s updated", args[0])}, err
	})
}

func runRoleRevoke(p *program, cmd *cobra.Command, args []string, o *rangeFlags) error {
	if len(args) < 2 {
		return cli.Failf(cli.ExitBadArgs, "role revoke-permission command requires role name and key [endkey] as its argument")
	}
	key, end, err := o.keyRange(args[1:])
	if err != nil {
		return err
	}
	done := fmt.Sprintf("Permission of range [%s, %s) is revoked from role %s", args[1], end, args[0])
	switch end {
	case "":
		done = fmt.Sprintf("Permission of key %s is revoked from role %s", args[1], args[0])
	case noRangeEnd:
		done = fmt.Sprintf("Permission of range [%s, <open ended> is revoked from role %s", args[1], args[0])
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.RoleRevokePermission(ctx, args[0], key, end)
		return emptyView{(*pb.AuthRoleRevokePermissionResponse)(resp), done}, err
	})
}

type roleView struct {
	*pb.AuthRoleGetResponse
	name string
	used []usage.LimitUsage // usage at the member that responded; may be empty
}

func (v roleView) simple(out *outputBuffer) {
	out.line("Role", v.name)
	everything := v.name == apiclient.RootName && v.GetPerm() == nil
	for _, way := range []struct {
		title string
		kind  authpb.Permission_Type
	}{{"KV Read:", authpb.READ}, {"KV Write:", authpb.WRITE}} {
		out.line(way.title)
		if everything {
			out.line("\t[, <open ended>")
		}
		for _, perm := range v.GetPerm() {
			if kind := perm.GetPermType(); kind == way.kind || kind == authpb.READWRITE {
				out.permission(string(perm.GetKey()), string(perm.GetRangeEnd()))
			}
		}
	}
	for i, l := range usage.LimitsIn(v.GetPerm()) {
		if i == 0 {
			out.line("Limits:")
		}
		if at := slices.IndexFunc(v.used, func(u usage.LimitUsage) bool { return u.Limit == l }); at >= 0 {
			out.linef("\t%v\t(%s)", l, describeUsage(v.used[at]))
		} else {
			out.linef("\t%v", l)
		}
	}
	for _, u := range v.used {
		if u.Kind == usage.History {
			out.line("History since the last compaction, in bytes:")
			out.linef("\tat most %d\t(%s)", u.Value, describeUsage(u))
		}
	}
}

// permission prints the key or range that a permission covers.
func (out *outputBuffer) permission(key, end string) {
	var prefix string
	if key != "" && end == clientv3.GetPrefixRangeEnd(key) {
		prefix = fmt.Sprintf(" (prefix %s)", key)
	}
	switch end {
	case "":
		out.linef("\t%s", key)
	case noRangeEnd:
		out.linef("\t[%s, <open ended>%s", key, prefix)
	default:
		out.linef("\t[%s, %s)%s", key, end, prefix)
	}
}

func (v roleView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	for _, perm := range v.GetPerm() {
		out.line(`"PermType" : `, perm.GetPermType()) // two spaces, as in etcdctl
		out.linef(`"Key" : %q`, perm.GetKey())
		out.linef(`"RangeEnd" : %q`, perm.GetRangeEnd())
	}
}

func (v roleView) json(bool) any {
	return struct {
		*pb.AuthRoleGetResponse
		Limits []usage.Limit      `json:"limits,omitempty"`
		Usage  []usage.LimitUsage `json:"usage,omitempty"`
	}{v.AuthRoleGetResponse, usage.LimitsIn(v.GetPerm()), v.used}
}

type rolesView struct{ *pb.AuthRoleListResponse }

func (v rolesView) simple(out *outputBuffer) {
	for _, role := range v.GetRoles() {
		out.line(role)
	}
}

func (v rolesView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	out.WriteString(`"Roles" :`)
	for _, role := range v.GetRoles() {
		fmt.Fprintf(out, " %q", role)
	}
	out.line()
}
