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
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (ttlView, error) {
		resp, err := c.Grant(ctx, ttl)
		if err != nil {
			return ttlView{}, fmt.Errorf("failed to grant lease (%w)", err)
		}
		granted := &pb.LeaseGrantResponse{Header: resp.ResponseHeader, ID: int64(resp.ID), TTL: resp.TTL, Error: resp.Error}
		return ttlView{granted, resp, "lease %016x granted with TTL(%ds)"}, nil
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
	s, c, err := p.open(cmd, ttlView{})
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
		return p.print(renewalView(resp))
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
		if err := s.print(renewalView(resp)); err != nil {
			return err
		}
	}
	return nil
}

// ttlView is the view of a lease that was granted or renewed.
type ttlView struct {
	resp interface {
		response
		GetID() int64
		GetTTL() int64
	}
	object any    // the client library's form of resp
	format string // takes the ID and the TTL
}

func renewalView(r *clientv3.LeaseKeepAliveResponse) ttlView {
	renewed := &pb.LeaseKeepAliveResponse{Header: r.ResponseHeader, ID: int64(r.ID), TTL: r.TTL}
	return ttlView{renewed, r, "lease %016x keepalived with TTL(%d)"}
}

func (v ttlView) simple(out *outputBuffer) { out.linef(v.format, v.resp.GetID(), v.resp.GetTTL()) }
func (v ttlView) json(bool) any            { return v.object }
func (v ttlView) message() proto.Message   { return v.resp }

func (v ttlView) fields(out *outputBuffer) {
	out.header(v.resp.GetHeader())
	out.lease("ID", v.resp.GetID())
	out.line(`"TTL" :`, v.resp.GetTTL())
}

type timeToLiveView struct {
	*clientv3.LeaseTimeToLiveResponse
	keys bool
}

func (v timeToLiveView) simple(out *outputBuffer) {
	switch {
	case v.GrantedTTL == 0 && v.TTL == -1:
		out.linef("lease %016x already expired", v.ID)
	case v.keys:
		out.linef("lease %016x granted with TTL(%ds), remaining(%ds), attached keys(%s)", v.ID, v.GrantedTTL, v.TTL, v.Keys)
	default:
		out.linef("lease %016x granted with TTL(%ds), remaining(%ds)", v.ID, v.GrantedTTL, v.TTL)
	}
}

func (v timeToLiveView) fields(out *outputBuffer) {
	out.header(v.ResponseHeader)
	out.lease("ID", int64(v.ID))
	out.line(`"TTL" :`, v.TTL)
	out.line(`"GrantedTTL" :`, v.GrantedTTL)
	for _, key := range v.Keys {
		out.linef(`"Key" : %q`, key)
	}
}

func (v timeToLiveView) json(bool) any { return v.LeaseTimeToLiveResponse }

func (v timeToLiveView) message() proto.Message {
	return &pb.LeaseTimeToLiveResponse{
		Header: v.ResponseHeader, ID: int64(v.ID), TTL: v.TTL, GrantedTTL: v.GrantedTTL, Keys: v.Keys,
	}
}

type leasesView struct{ *clientv3.LeaseLeasesResponse }

func (v leasesView) simple(out *outputBuffer) {
	out.linef("found %d leases", len(v.Leases))
	for _, l := range v.Leases {
		out.linef("%016x", l.ID)
	}
}

func (v leasesView) fields(out *outputBuffer) {
	out.header(v.ResponseHeader)
	for _, l := range v.Leases {
		out.lease("ID", int64(l.ID))
	}
}

func (v leasesView) json(bool) any { return v.LeaseLeasesResponse }

func (v leasesView) message() proto.Message {
	m := &pb.LeaseLeasesResponse{Header: v.ResponseHeader}
	for _, l := range v.Leases {
		m.Leases = append(m.Leases, &pb.LeaseStatus{ID: int64(l.ID)})
	}
	return m
}
