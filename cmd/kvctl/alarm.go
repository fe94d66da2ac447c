package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
)

func newAlarmCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "alarm <subcommand>",
		Short:   "Lists and disarms alarms",
		GroupID: groupCluster,
	}
	group.AddCommand(
		&cobra.Command{Use: "list", Short: "Lists all alarms", Run: p.run(runAlarm)},
		&cobra.Command{Use: "disarm", Short: "Disarms all alarms", Run: p.run(runAlarm)},
	)
	return group
}

func runAlarm(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 0 {
		return cli.Failf(cli.ExitBadArgs, "alarm %s command accepts no arguments", cmd.Name())
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (alarmView, error) {
		if cmd.Name() == "disarm" {
			resp, err := c.AlarmDisarm(ctx, &clientv3.AlarmMember{}) // an empty AlarmMember selects all alarms
			return alarmView{(*pb.AlarmResponse)(resp)}, err
		}
		resp, err := c.AlarmList(ctx)
		return alarmView{(*pb.AlarmResponse)(resp)}, err
	})
}

type alarmView struct{ *pb.AlarmResponse }

// simple prints the protobuf text format with a single space between fields. The protobuf library
// is not used, because it deliberately varies its spacing between builds.
func (v alarmView) simple(out *outputBuffer) {
	for _, m := range v.GetAlarms() {
		var words []string
		if m.GetMemberID() != 0 {
			words = append(words, fmt.Sprintf("memberID:%d", m.GetMemberID()))
		}
		if m.GetAlarm() != pb.AlarmType_NONE {
			words = append(words, "alarm:"+m.GetAlarm().String())
		}
		out.line(strings.Join(words, " "))
	}
}

func (v alarmView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	for _, m := range v.GetAlarms() {
		out.id("MemberID", m.GetMemberID())
		out.line(`"AlarmType" :`, m.GetAlarm())
		out.line()
	}
}

func (v alarmView) message() proto.Message { return v.AlarmResponse }
