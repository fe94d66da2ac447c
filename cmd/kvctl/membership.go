package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/doctor"
)

func newMemberAddCommand(p *program) *cobra.Command {
	var peerURLs string
	var learner bool
	cmd := &cobra.Command{
		Use:   "add <name>",
		Short: "Adds a member to the cluster",
		Long: `Adds a member to the cluster. In the simple output format, the command prints the
environment variables with which to start the new member. For kvd, change their prefix
from ETCD_ to KVD_.

The command fails with "unhealthy cluster" if the addition could cost quorum. Remove a
failed member before you add its replacement, or add the new member with --learner.
`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runMemberAdd(p, cmd, args, peerURLs, learner)
		}),
	}
	cmd.Flags().StringVar(&peerURLs, "peer-urls", "", "comma-separated peer URLs of the new member")
	cmd.Flags().BoolVar(&learner, "learner", false, "add a non-voting member; promote it with \"member promote\" after it has caught up")
	return cmd
}

func runMemberAdd(p *program, cmd *cobra.Command, args []string, peerURLs string, learner bool) error {
	switch {
	case len(args) < 1:
		return cli.Failf(cli.ExitBadArgs, "member name not provided")
	case len(args) > 1:
		text := "too many arguments"
		for _, arg := range args {
			if strings.HasPrefix(strings.ToLower(arg), "http") {
				text += ", did you mean --peer-urls=" + arg
			}
		}
		return cli.Fail(cli.ExitBadArgs, errors.New(text))
	case peerURLs == "":
		return cli.Failf(cli.ExitBadArgs, "member peer urls not provided")
	}
	var added memberAdded
	err := callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (memberAdded, error) {
		add := c.MemberAdd
		if learner {
			add = c.MemberAddAsLearner
		}
		resp, err := add(ctx, strings.Split(peerURLs, ","))
		added = memberAdded{(*pb.MemberAddResponse)(resp), args[0], peerURLs}
		return added, err
	})
	if err == nil && p.globals.format == "simple" {
		p.printHint(added.hint(p))
	}
	return err
}

func newMemberUpdateCommand(p *program) *cobra.Command {
	var peerURLs string
	cmd := &cobra.Command{
		Use:   "update <id or name>",
		Short: "Updates the peer URLs of a member",
		Long: `Updates the peer URLs at which the other members reach a member. The cluster must
have quorum. A kvd member whose address has changed registers its new URLs automatically.`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if len(args) == 1 && peerURLs == "" {
				return cli.Failf(cli.ExitBadArgs, "member peer urls not provided")
			}
			return runMemberChange(p, cmd, args, func(ctx context.Context, c *clientv3.Client, id uint64) (memberChanged, error) {
				resp, err := c.MemberUpdate(ctx, id, strings.Split(peerURLs, ","))
				return memberChanged{(*pb.MemberUpdateResponse)(resp), id, "updated in"}, err
			})
		}),
	}
	cmd.Flags().StringVar(&peerURLs, "peer-urls", "", "comma-separated new peer URLs of the member")
	return cmd
}

func newMemberRemoveCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "remove <id or name>",
		Short: "Permanently removes a member from the cluster",
		Long: `Permanently removes a member from the cluster. If the cluster uses the built-in CA and
no other reachable member holds the CA keys, kvctl prints a warning first.

A removed member cannot start again with its old data. To add its host back, run
"kvd member rejoin" there, or "kvd cluster join" if the cluster uses the built-in CA.

After a recovery, a member may report that a former member has writes that the cluster
lacks. To give them up, pass the former member's ID on the reporting member's host.`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runMemberChange(p, cmd, args, func(ctx context.Context, c *clientv3.Client, id uint64) (memberChanged, error) {
				resp, err := c.MemberRemove(ctx, id)
				return memberChanged{(*pb.MemberRemoveResponse)(resp), id, "removed from"}, err
			})
		}),
	}
}

func newMemberPromoteCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "promote <id or name>",
		Short: "Promotes a learner to a voting member",
		Long: `Promotes a learner to a voting member. The learner must be running, be in sync with
the leader, and have enough memory and quota for the data. Afterward, "kvctl status"
shows it as a follower.`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runMemberChange(p, cmd, args, func(ctx context.Context, c *clientv3.Client, id uint64) (memberChanged, error) {
				resp, err := c.MemberPromote(ctx, id)
				return memberChanged{(*pb.MemberPromoteResponse)(resp), id, "promoted in"}, err
			})
		}),
	}
}

// unknownNameSuffix returns the text to append to etcdctl's message if err says that no member has
// the given name. Otherwise it returns "".
func unknownNameSuffix(err error) string {
	if unknown, ok := errors.AsType[apiclient.UnknownNameError](err); ok {
		return fmt.Sprintf("; no member has the name %q", unknown.Name)
	}
	return ""
}

// signerTimeout returns how long the search for signers waits for an unresponsive member. It is one
// second by default and grows with the command timeout.
func signerTimeout(command time.Duration) time.Duration {
	return min(command, max(time.Second, command/5), 10*time.Second)
}

// warnOfLastSigner warns if removing the member id would leave no reachable signer. On a terminal
// it then pauses so that the user can cancel. If another signer remains, it only prints a reminder
// about CA rotation.
func warnOfLastSigner(s *session, id uint64) {
	quiet := *s
	client := quiet.silenceLog().DoctorClient()
	client.Timeout = signerTimeout(client.Timeout)
	ctx, cancel := s.Context()
	defer cancel()
	if !client.HasBuiltinCA(ctx) {
		return
	}
	v, err := doctor.Survey(ctx, client)
	if err != nil {
		return
	}
	if slices.ContainsFunc(v.Signers(), func(m *doctor.Member) bool { return m.GetID() != id }) {
		s.warnf("If an untrusted party could obtain the disk of %s, rotate the CA with %s\n",
			escaped(v.NameOf(id)), s.kvctl("cluster rotate"))
		return
	}
	s.warnf("Warning: without %s, no reachable member holds the CA keys, so certificates cannot be renewed and hosts cannot join. "+
		"Back up <data-dir>/authority on that member, and run %s for the next steps.\n", escaped(v.NameOf(id)), s.kvctl("doctor"))
	if s.terminal {
		const delay = 2 * time.Second
		s.warnf("Interrupt the command within %v to keep the member.\n", delay)
		time.Sleep(delay)
	}
}

// runMemberChange resolves the only argument as a member ID or name, calls change and prints the
// result.
func runMemberChange(
	p *program, cmd *cobra.Command, args []string,
	change func(context.Context, *clientv3.Client, uint64) (memberChanged, error),
) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "member ID is not provided")
	}
	s, err := p.prepare(cmd, memberChanged{})
	if err != nil {
		return err
	}
	return s.call(func(ctx context.Context, c *clientv3.Client) error {
		id, err := apiclient.MemberID(ctx, c, args[0])
		if errors.Is(err, context.DeadlineExceeded) {
			return err
		} else if err != nil {
			return &cli.Error{
				Code: cli.ExitBadArgs, Err: fmt.Errorf("bad member ID arg (%w), expecting ID in Hex%s", err, unknownNameSuffix(err)),
				Hint: "specify a member ID or name, as shown by " + p.kvctl("member list") + "; a learner cannot resolve names",
			}
		}
		if cmd.Name() == "remove" {
			warnOfLastSigner(s, id)
			var cancel context.CancelFunc
			ctx, cancel = s.Context() // the check for signers used part of the timeout
			defer cancel()
		}
		changed, err := change(ctx, c, id)
		if err != nil {
			return err
		}
		return p.print(changed)
	})
}

// memberAdded is the view of "member add". As in etcdctl, it has no fields format.
type memberAdded struct {
	*pb.MemberAddResponse

	name, peerURLs string // from the command line
}

// simple prints the environment variables that scripts pass to the new member.
func (v memberAdded) simple(out *outputBuffer) {
	as := ""
	if v.GetMember().GetIsLearner() {
		as = " as learner"
	}
	out.linef("Member %16x added%s to cluster %16x", v.GetMember().GetID(), as, v.GetHeader().GetClusterId())
	var initial []string
	for _, m := range v.GetMembers() {
		name := m.GetName()
		if m.GetID() == v.GetMember().GetID() {
			name = v.name
		}
		for _, u := range m.GetPeerURLs() {
			initial = append(initial, name+"="+u)
		}
	}
	out.line()
	out.linef("ETCD_NAME=%q", v.name)
	out.linef("ETCD_INITIAL_CLUSTER=%q", strings.Join(initial, ","))
	out.linef("ETCD_INITIAL_ADVERTISE_PEER_URLS=%q", v.peerURLs)
	out.linef("ETCD_INITIAL_CLUSTER_STATE=%q", "existing")
}

func (v memberAdded) hint(p *program) string {
	h := "start the new member with these settings before you make any other change (for kvd, replace the prefix ETCD_ with KVD_)"
	if v.GetMember().GetIsLearner() {
		h += "; after it has caught up, promote it with " + p.kvctl(fmt.Sprintf("member promote %x", v.GetMember().GetID()))
	}
	return h
}

func (v memberAdded) json(hex bool) any {
	if !hex {
		return v.MemberAddResponse
	}
	return newHexMemberList(v.GetHeader(), newHexMember(v.GetMember()), v.GetMembers())
}

// memberChanged is the view of "member update", "member remove" and "member promote". As in
// etcdctl, it has no fields format.
type memberChanged struct {
	resp interface {
		response
		GetMembers() []*pb.Member
	}
	id   uint64
	what string // for example, "removed from"
}

func (v memberChanged) simple(out *outputBuffer) {
	out.linef("Member %16x %s cluster %16x", v.id, v.what, v.resp.GetHeader().GetClusterId())
}

func (v memberChanged) message() proto.Message { return v.resp }

func (v memberChanged) json(hex bool) any {
	if !hex {
		return v.resp
	}
	return newHexMemberList(v.resp.GetHeader(), nil, v.resp.GetMembers())
}
