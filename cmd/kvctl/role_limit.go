package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bytesize"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/browse"
	"kvd/internal/limit/usage"
)

func newRoleLimitCommand(p *program) *cobra.Command {
	var prefix string
	cmd := &cobra.Command{
		Use:   "limit [options] <role name> <limit>=<value>...",
		Short: "Sets or removes the resource limits of a role",
		Long: `Sets resource limits for the users of a role. The value "none" removes a limit.
"kvctl role get" and "kvctl top --users" show the limits and their usage.

  keys, bytes        total under --prefix, regardless of which user wrote the keys
  writes-per-second  puts and lease grants of each user, counted on each member
  connections, watches, leases
                     held by each user, counted on each member

Deletes are never rejected. At the keys or bytes limit, writes that do not increase
usage still succeed. Writes above writes-per-second are delayed by up to 5 seconds.

A limit on keys, bytes or writes-per-second also stops the role from filling the database
with old revisions. When the database is over 80% of its quota, kvd counts the bytes that
the role has written since the last compaction. If they exceed the remaining free space,
kvd rejects the role's writes.

A user is subject to the limits of all of their roles. Users with the root role have no
limits. Members that run etcd store limits but do not enforce them.`,
		Example: `  kvctl role limit app keys=100000 bytes=1GiB --prefix app/
  kvctl role limit app writes-per-second=500 watches=1000
  kvctl role limit app watches=none`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error { return runRoleLimit(p, cmd, args, prefix) }),
	}
	cmd.Flags().StringVar(&prefix, "prefix", "", "apply the keys and bytes limits to this prefix instead of all keys")
	return cmd
}

func runRoleLimit(p *program, cmd *cobra.Command, args []string, prefix string) error {
	if len(args) < 2 {
		return cli.Failf(cli.ExitBadArgs, "role limit command requires role name and at least one <limit>=<value> as its arguments")
	}
	role := args[0]
	if role == apiclient.RootName {
		return cli.Failf(cli.ExitBadArgs, "the root role cannot be limited")
	}
	changes, err := parseLimits(args[1:], prefix)
	if err != nil {
		return cli.Fail(cli.ExitBadArgs, err)
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (roleView, error) {
		err := apiclient.ChangeLimits(ctx, c, role, changes)
		if _, invalid := errors.AsType[apiclient.InvalidLimitsError](err); invalid {
			return roleView{}, cli.Fail(cli.ExitBadArgs, err)
		}
		if err != nil {
			return roleView{}, err
		}
		if status, err := c.AuthStatus(ctx); err == nil && !status.Enabled {
			p.warnf("Limits are enforced only while authentication is enabled (%s).\n", p.kvctl("auth enable"))
		} else if _, err := apiclient.FetchUsage(ctx, c); errors.Is(err, apiclient.ErrNoUsage) {
			p.warnf("The member that responded runs etcd. It stores limits but does not enforce them.\n")
		}
		resp, err := c.RoleGet(ctx, role)
		return roleView{AuthRoleGetResponse: (*pb.AuthRoleGetResponse)(resp), name: role}, err
	})
}

// describeUsage formats the usage of a limit for display.
func describeUsage(u usage.LimitUsage) string {
	text := fmt.Sprintf("in use: %d", u.Used)
	if u.User != "" {
		text += " by " + browse.Escape(u.User)
	}
	return fmt.Sprintf("%s, %s; rejected: %d", text, percentUsed(u), u.Rejected)
}

func percentUsed(u usage.LimitUsage) string {
	if u.Value == 0 {
		return "100%"
	}
	return fmt.Sprintf("%.0f%%", math.Floor(float64(u.Used)*100/float64(u.Value)))
}

// parseLimits parses arguments of the form <limit>=<value>.
func parseLimits(args []string, prefix string) (limits []usage.Limit, err error) {
	for _, arg := range args {
		kind, value, _ := strings.Cut(arg, "=")
		l := usage.Limit{Kind: usage.Kind(kind)}
		if !slices.Contains(usage.Kinds(), l.Kind) {
			return nil, fmt.Errorf("unknown limit %q; the valid limits are %v", kind, usage.Kinds())
		}
		if l.Kind.HasPrefix() {
			l.Prefix = prefix
		}
		if slices.ContainsFunc(limits, l.SameSubject) {
			return nil, fmt.Errorf("%s is given twice", kind)
		}
		if l.Kind == usage.Bytes {
			l.Value, err = bytesize.Parse(value)
		} else {
			l.Value, err = strconv.ParseInt(value, 10, 64)
		}
		switch {
		case value == "none":
			l.Value = apiclient.NoLimit
		case err != nil || l.Value < 0:
			return nil, fmt.Errorf("%q: the value must be a whole number without separators, or none; "+
				"bytes also accepts a size such as 500MB or 1.5GiB", arg)
		}
		limits = append(limits, l)
	}
	if prefix != "" && !slices.ContainsFunc(limits, func(l usage.Limit) bool { return l.Kind.HasPrefix() }) {
		return nil, fmt.Errorf("--prefix applies only to the %s and %s limits", usage.Keys, usage.Bytes)
	}
	return limits, nil
}
