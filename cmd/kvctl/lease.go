package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
)

func newLeaseCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "lease <subcommand>",
		Short:   "Grants, renews, shows and revokes leases",
		GroupID: groupKV,
	}
	var keys, once bool
	ttl := &cobra.Command{
		Use:   "timetolive <leaseID> [options]",
		Short: "Shows the remaining TTL of a lease",
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runLeaseTimeToLive(p, cmd, args, keys)
		}),
	}
	ttl.Flags().BoolVar(&keys, "keys", false, "also show the keys attached to the lease")
	keepAlive := &cobra.Command{
		Use:   "keep-alive [options] <leaseID>",
		Short: "Renews a lease until interrupted",
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runLeaseKeepAlive(p, cmd, args, once)
		}),
	}
	keepAlive.Flags().BoolVar(&once, "once", false, "renew the lease once and exit")
	group.AddCommand(
		&cobra.Command{Use: "grant <ttl>", Short: "Creates a lease with a TTL in seconds", Run: p.run(runLeaseGrant)},
		&cobra.Command{Use: "revoke <leaseID>", Short: "Revokes a lease and deletes its keys", Run: p.run(runLeaseRevoke)},
		&cobra.Command{Use: "list", Short: "Lists all active leases", Run: p.run(runLeaseList)},
		ttl, keepAlive,
	)
	return group
}

// leaseArgument parses the command's only argument as a lease ID. usage is the error text for any
// other number of arguments.
func leaseArgument(args []string, usage string) (clientv3.LeaseID, error) {
	if len(args) != 1 {
		return 0, cli.Fail(cli.ExitBadArgs, errors.New(usage))
	}
	id, err := strconv.ParseInt(args[0], 16, 64)
	if err != nil {
		return 0, cli.Failf(cli.ExitBadArgs, "bad lease ID arg (%w), expecting ID in Hex", err)
	}
	return clientv3.LeaseID(id), nil
}

func runLeaseGrant(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "lease grant command needs TTL argument")
	}
	ttl, err := strconv.ParseInt(args[0], 10, 64)
	if err != nil {
		return &cli.Error{Code: cli.ExitBadArgs, Err: fmt.Errorf("bad TTL (%w)", err), Hint: "the TTL is a number of seconds, such as 60"}
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (grantView, error) {
		resp, err := c.Grant(ctx, ttl)
		if err != nil {
			err = fmt.Errorf("failed to grant lease (%w)", err)
		}
		return grantView{resp}, err
	})
}

func runLeaseRevoke(p *program, cmd *cobra.Command, args []string) error {
	id, err := leaseArgument(args, "lease revoke command needs 1 argument")
	if err != nil {
		return err
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (emptyView, error) {
		resp, err := c.Revoke(ctx, id)
		if err != nil {
			err = fmt.Errorf("failed to revoke lease (%w)", err)
		}
		return emptyView{(*pb.LeaseRevokeResponse)(resp), fmt.Sprintf("lease %016x revoked", id)}, err
	})
}

func runLeaseTimeToLive(p *program, cmd *cobra.Command, args []string, keys bool) error {
	id, err := leaseArgument(args, "lease timetolive command needs lease ID as argument")
	if err != nil {
		return err
	}
	var opts []clientv3.LeaseOption
	if keys {
		opts = append(opts, clientv3.WithAttachedKeys())
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (timeToLiveView, error) {
		resp, err := c.TimeToLive(ctx, id, opts...)
		return timeToLiveView{resp, keys}, withExitCode(cli.ExitBadConnection, err)
	})
}

func runLeaseList(p *program, cmd *cobra.Command, _ []string) error {
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (leasesView, error) {
		resp, err := c.Leases(ctx)
		return leasesView{resp}, withExitCode(cli.ExitBadConnection, err)
	})
}

func runLeaseKeepAlive(p *program, cmd *cobra.Command, args []string, once bool) error {
	id, err := leaseArgument(args, "lease keep-alive command needs lease ID as argument")
	if err != nil {
		return err
	}
	s, c, err := p.open(cmd, keepAliveView{})
	if err != nil {
		return err
	}
	defer closeClient(c)
	if once {
		ctx, cancel := s.Context()
		defer cancel()
		resp, err := c.KeepAliveOnce(ctx, id)
		if err != nil {
			return s.streamFailed(c, cli.ExitBadConnection, err)
		}
		return p.print(keepAliveView{resp})
	}
	if err := keepAlive(s, c, id); err != nil {
		return err
	}
	if p.globals.format == "simple" {
		if err := p.printLine("lease %016x expired or revoked.", id); err != nil {
			return err
		}
	}
	return &cli.Error{Code: cli.ExitBadConnection} // as with --once, so that scripts can detect the loss
}

// keepAlive prints each renewal of a lease, and returns nil when the lease no longer exists.
func keepAlive(s *session, c *clientv3.Client, id clientv3.LeaseID) error {
	for resp, err := range apiclient.KeepAlive(c, id, s.Timeout) {
		if _, failed := errors.AsType[*apiclient.RenewalError](err); failed {
			return s.streamFailed(c, cli.ExitError, err)
		}
		if err != nil {
			return s.clusterError(cli.ExitError, err)
		}
		if err := s.print(keepAliveView{resp}); err != nil {
			return err
		}
	}
	return nil
}

type grantView struct{ *clientv3.LeaseGrantResponse }

func (a grantView) simple(out *outputBuffer) {
	out.linef("lease %016x granted with TTL(%ds)", a.ID, a.TTL)
}

func (a grantView) fields(out *outputBuffer) {
	out.header(a.ResponseHeader)
	out.lease("ID", int64(a.ID))
	out.line(`"TTL" :`, a.TTL)
}

func (a grantView) json(bool) any { return a.LeaseGrantResponse }

func (a grantView) message() proto.Message {
	return &pb.LeaseGrantResponse{Header: a.ResponseHeader, ID: int64(a.ID), TTL: a.TTL, Error: a.Error}
}

type keepAliveView struct {
	*clientv3.LeaseKeepAliveResponse
}

func (a keepAliveView) simple(out *outputBuffer) {
	out.linef("lease %016x keepalived with TTL(%d)", a.ID, a.TTL)
}

func (a keepAliveView) fields(out *outputBuffer) {
	out.header(a.ResponseHeader)
	out.lease("ID", int64(a.ID))
	out.line(`"TTL" :`, a.TTL)
}

func (a keepAliveView) json(bool) any { return a.LeaseKeepAliveResponse }

func (a keepAliveView) message() proto.Message {
	return &pb.LeaseKeepAliveResponse{Header: a.ResponseHeader, ID: int64(a.ID), TTL: a.TTL}
}

type timeToLiveView struct {
	*clientv3.LeaseTimeToLiveResponse
	keys bool
}

func (a timeToLiveView) simple(out *outputBuffer) {
	switch {
	case a.GrantedTTL == 0 && a.TTL == -1:
		out.linef("lease %016x already expired", a.ID)
	case a.keys:
		out.linef("lease %016x granted with TTL(%ds), remaining(%ds), attached keys(%s)", a.ID, a.GrantedTTL, a.TTL, a.Keys)
	default:
		out.linef("lease %016x granted with TTL(%ds), remaining(%ds)", a.ID, a.GrantedTTL, a.TTL)
	}
}

func (a timeToLiveView) fields(out *outputBuffer) {
	out.header(a.ResponseHeader)
	out.lease("ID", int64(a.ID))
	out.line(`"TTL" :`, a.TTL)
	out.line(`"GrantedTTL" :`, a.GrantedTTL)
	for _, key := range a.Keys {
		out.linef(`"Key" : %q`, key)
	}
}

func (a timeToLiveView) json(bool) any { return a.LeaseTimeToLiveResponse }

func (a timeToLiveView) message() proto.Message {
	return &pb.LeaseTimeToLiveResponse{
		Header: a.ResponseHeader, ID: int64(a.ID), TTL: a.TTL, GrantedTTL: a.GrantedTTL, Keys: a.Keys,
	}
}

type leasesView struct{ *clientv3.LeaseLeasesResponse }

func (a leasesView) simple(out *outputBuffer) {
	out.linef("found %d leases", len(a.Leases))
	for _, l := range a.Leases {
		out.linef("%016x", l.ID)
	}
}

func (a leasesView) fields(out *outputBuffer) {
	out.header(a.ResponseHeader)
	for _, l := range a.Leases {
		out.lease("ID", int64(l.ID))
	}
}

func (a leasesView) json(bool) any { return a.LeaseLeasesResponse }

func (a leasesView) message() proto.Message {
	m := &pb.LeaseLeasesResponse{Header: a.ResponseHeader}
	for _, l := range a.Leases {
		m.Leases = append(m.Leases, &pb.LeaseStatus{ID: int64(l.ID)})
	}
	return m
}
