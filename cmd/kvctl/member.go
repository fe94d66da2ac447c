package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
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

func (v membersView) message() proto.Message { return v.MemberListResponse }

func (v membersView) json(hex bool) any {
	if !hex {
		return v.MemberListResponse
	}
	return hexMemberList{newHexHeader(v.GetHeader()), newHexMembers(v.GetMembers())}
}

// With --hex, these types encode member and cluster IDs as hexadecimal strings. Most JSON parsers
// would round 64-bit numbers.
type (
	hexMemberList struct {
		Header  *hexHeader   `json:"header"`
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

func newHexHeader(h *pb.ResponseHeader) *hexHeader {
	return &hexHeader{fmt.Sprintf("%x", h.GetClusterId()), fmt.Sprintf("%x", h.GetMemberId()), h.GetRevision(), h.GetRaftTerm()}
}

func newHexMember(m *pb.Member) *hexMember {
	return &hexMember{fmt.Sprintf("%x", m.GetID()), m.GetName(), m.GetPeerURLs(), m.GetClientURLs(), m.GetIsLearner()}
}

func newHexMembers(members []*pb.Member) []*hexMember {
	all := make([]*hexMember, 0, len(members))
	for _, m := range members {
		all = append(all, newHexMember(m))
	}
	return all
}
