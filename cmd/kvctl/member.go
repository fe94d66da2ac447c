package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
)

func newMemberCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "member <subcommand>",
		Short:   "Manages cluster membership",
		GroupID: groupCluster,
	}
	var consistency string
	list := &cobra.Command{
		Use:   "list",
		Short: "Lists the members of the cluster",
		Long: `Lists the members of the cluster. The simple format has one line per member, with
these fields:
` + strings.Join(memberColumns, ", ") + ".\n",
		Run: p.run(func(p *program, cmd *cobra.Command, _ []string) error { return runMemberList(p, cmd, consistency) }),
	}
	list.Flags().StringVar(&consistency, "consistency", "l", "read consistency: l (linearizable) or s (serializable)")
	group.AddCommand(list, newMemberAddCommand(p), newMemberUpdateCommand(p), newMemberRemoveCommand(p),
		newMemberPromoteCommand(p), newMayStopCommand(p))
	return group
}

func runMemberList(p *program, cmd *cobra.Command, consistency string) error {
	opts, err := readConsistency(consistency)
	if err != nil {
		return err
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (membersView, error) {
		resp, err := c.MemberList(ctx, opts...)
		return membersView{(*pb.MemberListResponse)(resp)}, err
	})
}

var memberColumns = []string{"ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"}

type membersView struct{ *pb.MemberListResponse }

func (v membersView) simple(out *outputBuffer) { out.rows(v.table()) }

func (v membersView) table() (header []string, rows [][]string) {
	for _, m := range v.GetMembers() {
		status := "started"
		if m.GetName() == "" {
			status = "unstarted"
		}
		rows = append(rows, []string{
			fmt.Sprintf("%x", m.GetID()),
			status,
			m.GetName(),
			strings.Join(m.GetPeerURLs(), ","),
			strings.Join(m.GetClientURLs(), ","),
			strconv.FormatBool(m.GetIsLearner()),
		})
	}
	return memberColumns, rows
}

func (v membersView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	for _, m := range v.GetMembers() {
		out.id("ID", m.GetID())
		out.linef(`"Name" : %q`, m.GetName())
		for _, u := range m.GetPeerURLs() {
			out.linef(`"PeerURL" : %q`, u)
		}
		for _, u := range m.GetClientURLs() {
			out.linef(`"ClientURL" : %q`, u)
		}
		out.line(`"IsLearner" :`, m.GetIsLearner())
		out.line()
	}
}

func (v membersView) json(hex bool) any {
	if !hex {
		return v.MemberListResponse
	}
	return newHexMemberList(v.GetHeader(), nil, v.GetMembers())
}

// With --hex, these types encode member and cluster IDs as hexadecimal strings. Most JSON parsers
// would round 64-bit numbers.
type (
	hexMemberList struct {
		Header  hexHeader    `json:"header"`
		Added   *hexMember   `json:"member,omitempty"`
		Members []*hexMember `json:"members"`
	}
	hexHeader struct {
		ClusterID string `json:"cluster_id"`
		MemberID  string `json:"member_id"`
		Revision  int64  `json:"revision,omitempty"`
		RaftTerm  uint64 `json:"raft_term,omitempty"`
	}
	hexMember struct {
		ID         string   `json:"ID"`
		Name       string   `json:"name,omitempty"`
		PeerURLs   []string `json:"peerURLs,omitempty"`
		ClientURLs []string `json:"clientURLs,omitempty"`
		IsLearner  bool     `json:"isLearner,omitempty"`
	}
)

func newHexMember(m *pb.Member) *hexMember {
	return &hexMember{fmt.Sprintf("%x", m.GetID()), m.GetName(), m.GetPeerURLs(), m.GetClientURLs(), m.GetIsLearner()}
}

func newHexMemberList(h *pb.ResponseHeader, added *hexMember, members []*pb.Member) hexMemberList {
	header := hexHeader{fmt.Sprintf("%x", h.GetClusterId()), fmt.Sprintf("%x", h.GetMemberId()), h.GetRevision(), h.GetRaftTerm()}
	list := hexMemberList{header, added, []*hexMember{}}
	for _, m := range members {
		list.Members = append(list.Members, newHexMember(m))
	}
	return list
}

func newMoveLeaderCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "move-leader <transferee-member-id>",
		Short: "Transfers leadership to another member",
		Long: `Transfers leadership to another member, specified by its hexadecimal ID or its name.
On a voter's host, kvctl finds the current leader. Otherwise, list it in --endpoints. The
command fails immediately if the target reports that it cannot write, for example because
its disk hangs.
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
	if c := s.dialLeader(ctx, anyone, leader); c != nil {
		defer closeClient(c)
		return transferLeadership(s, c, leader, target)
	}
	hint := "the cluster has no leader; run " + p.kvctl("doctor") + " to find the cause"
	if leader != 0 {
		hint = fmt.Sprintf("only the current leader, %x, can transfer leadership; "+
			"run this command on its host, or add its endpoint to --endpoints (%s)", leader, p.kvctl("member list"))
	}
	return &cli.Error{Code: cli.ExitBadArgs, Err: fmt.Errorf("no leader endpoint given at %v", s.Spec.Endpoints), Hint: hint}
}

// dialLeader connects to the leader if kvctl runs on a member's host, and the leader accepts it. Otherwise it returns nil.
func (s *session) dialLeader(ctx context.Context, local *clientv3.Client, id uint64) *clientv3.Client {
	if _, isSocket := s.GivenSocket(); s.etcdctl || !isSocket && !s.UsesLocalSocket() {
		return nil
	}
	leader, _ := apiclient.FindMember(ctx, local, fmt.Sprintf("%x", id), clientv3.WithSerializable()) // It has no URLs after an error.
	for _, url := range leader.GetClientURLs() {
		connector := s.PerEndpoint()(url)
		if connector.CheckReachable(ctx, url) != nil {
			continue
		}
		c, err := connector.Dial(s.Logger.Named("etcd-client"), url)
		if err != nil {
			continue
		}
		if _, err := c.Status(ctx, url); err == nil {
			return c
		}
		closeClient(c)
	}
	return nil
}

// transferLeadership asks the leader, to which c is connected, to transfer leadership to target.
func transferLeadership(s *session, c *clientv3.Client, leader uint64, target *pb.Member) error {
	var resp *clientv3.MoveLeaderResponse
	cause, err := s.DoctorClient().GuardTransfer(context.Background(), target, func() (err error) {
		ctx, cancel := s.Context()
		defer cancel()
		resp, err = c.MoveLeader(ctx, target.GetID())
		return err
	})
	if cause != "" { // The error is the same as etcdctl's, so the cause goes into the hint.
		return &cli.Error{Code: cli.ExitError, Err: err, Hint: cause + "; run " + s.kvctl("doctor") + " for details"}
	}
	if err != nil {
		return &cli.Error{Code: cli.ExitError, Err: err, Hint: s.maintenanceHint(err)}
	}
	return s.print(textView{(*pb.MoveLeaderResponse)(resp), fmt.Sprintf("Leadership transferred from %x to %x", leader, target.GetID())})
}
