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
	"kvd/internal/client/apiclient"
	"kvd/internal/doctor"
)

func newMoveLeaderCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "move-leader <transferee-member-id>",
		Short: "Transfers leadership to another member",
		Long: `Transfers leadership to another member, specified by its hexadecimal ID or its name.
The current leader must be listed in --endpoints. The command fails immediately if the
target reports that it cannot write, for example because its disk hangs.
`,
		GroupID: groupCluster,
		Run:     p.run(runMoveLeader),
	}
}

// runMoveLeader finds the leader among the endpoints and sends it the request, because only the
// leader can transfer leadership.
func runMoveLeader(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "move-leader command needs 1 argument")
	}
	s, anyone, err := p.open(cmd, textView{})
	if err != nil {
		return err
	}
	defer closeClient(anyone)
	ctx, cancel := s.Context()
	defer cancel()
	// A member with a hung disk can serve only a serializable request.
	target, err := apiclient.FindMember(ctx, anyone, args[0], clientv3.WithSerializable())
	if errors.Is(err, context.DeadlineExceeded) {
		return s.clusterError(cli.ExitError, err)
	} else if err != nil {
		return cli.Fail(cli.ExitBadArgs, err)
	}
	var leader uint64
	for _, e := range s.Spec.Endpoints {
		c, err := s.Dial(s.Logger.Named("etcd-client"), e)
		if err != nil {
			return err
		}
		defer closeClient(c)
		status, err := c.Status(ctx, e)
		if err != nil {
			return s.withEndpoints([]string{e}).clusterError(cli.ExitError, err)
		}
		leader = (*pb.StatusResponse)(status).GetLeader()
		if status.Header.GetMemberId() == leader {
			return transferLeadership(s, c, leader, target)
		}
	}
	hint := "the cluster has no leader; run \"kvctl doctor\" to find the cause"
	if leader != 0 {
		hint = fmt.Sprintf("only the current leader, %x, can transfer leadership; "+
			"run this command on its host, or add its endpoint to --endpoints (\"kvctl member list\")", leader)
	}
	return &cli.Error{Code: cli.ExitBadArgs, Err: fmt.Errorf("no leader endpoint given at %v", s.Spec.Endpoints), Hint: hint}
}

// transferLeadership asks the leader, to which c is connected, to transfer leadership to target.
func transferLeadership(s *session, c *clientv3.Client, leader uint64, target *pb.Member) error {
	var resp *clientv3.MoveLeaderResponse
	var failure error
	err := s.DoctorClient().GuardTransfer(context.Background(), target, func() error {
		ctx, cancel := s.Context()
		defer cancel()
		resp, failure = c.MoveLeader(ctx, target.GetID())
		return failure
	})
	if doctor.IsTimeout(failure) { // The error is the same as etcdctl's, so the cause goes into the hint.
		cause := strings.TrimPrefix(err.Error(), failure.Error()+": ")
		return &cli.Error{Code: cli.ExitError, Err: failure, Hint: cause + "; run \"kvctl doctor\" for details"}
	}
	if err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	return s.print(textView{(*pb.MoveLeaderResponse)(resp), fmt.Sprintf("Leadership transferred from %x to %x", leader, target.GetID())})
}
