package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/doctor"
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

func newCompactionCommand(p *program) *cobra.Command {
	var physical bool
	cmd := &cobra.Command{
		Use:   "compaction [options] <revision>",
		Short: "Discards the key history before a revision",
		Long: `Discards the key history before a revision. Pass "current" as the revision to
discard all history.`,
		Example: `  kvctl compaction 81234
  kvctl compaction --physical current`,
		GroupID: groupKV,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			return runCompaction(p, cmd, args, physical)
		}),
	}
	cmd.Flags().BoolVar(&physical, "physical", false, "wait until the old revisions are removed from the database file")
	return cmd
}

func runCompaction(p *program, cmd *cobra.Command, args []string, physical bool) error {
	if len(args) != 1 {
		return &cli.Error{
			Code: cli.ExitBadArgs, Err: errors.New("compaction command needs 1 argument"),
			Hint: "specify the oldest revision to keep; to discard all history, use " + p.kvctl("compaction current"),
		}
	}
	current := args[0] == "current"
	rev, err := strconv.ParseInt(args[0], 10, 64)
	if err != nil && !current {
		return cli.Fail(cli.ExitError, err)
	}
	var opts []clientv3.CompactOption
	if physical {
		opts = append(opts, clientv3.WithCompactPhysical())
	}
	return p.call(cmd, func(ctx context.Context, c *clientv3.Client) error {
		if current {
			now, err := c.Get(ctx, "\x00", clientv3.WithCountOnly())
			if err != nil {
				return err
			}
			rev = now.Header.GetRevision()
		}
		_, err := c.Compact(ctx, rev, opts...)
		if err != nil && (!current || !errors.Is(err, rpctypes.ErrCompacted)) { // No history is left in that case, either.
			return err
		}
		return p.printResult(compactionOutput{rev}, "compacted revision %d", rev)
	})
}

type compactionOutput struct {
	Revision int64 `json:"revision"`
}

func newDefragCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "defrag",
		Short: "Defragments the database file of each endpoint",
		Long: `Defragments the database file of each endpoint, one at a time, to release unused space.

By default, kvctl waits as long as the member responds, and reports the reason for a long
wait on standard error. It skips a member that has not responded for 20 seconds.

If you set --command-timeout, kvctl waits until it expires. The member may then still be
defragmenting, so kvctl skips the remaining endpoints.

With authentication enabled, --cluster needs the root role. With the built-in CA, it is
enough to run the command with sudo on a voter's host.
`,
		GroupID: groupCluster,
		Run:     p.run(runDefrag),
	}
	cmd.PersistentFlags().Bool("cluster", false, "defragment all members in the cluster's member list")
	cmd.Flags().String("data-dir", "", "passed to kvd")
	_ = cmd.Flags().MarkHidden("data-dir") // declared above; see newSnapshotFileCommands
	return cmd
}

// runDefrag defragments the endpoints sequentially, so that at most one member is defragmenting at
// a time.
func runDefrag(p *program, cmd *cobra.Command, args []string) error {
	if cmd.Flags().Changed("data-dir") {
		return runFileCommand(p, cmd, args)
	}
	s, err := p.prepare(cmd)
	if err != nil {
		return err
	}
	endpoints, err := s.targetEndpoints(cmd)
	if err == nil {
		err = s.CheckFiles()
	}
	if err != nil {
		return err
	}
	var failure error
	var left []string
	connectorFor := s.PerEndpoint()
	for _, e := range endpoints {
		took, busy, err := defragmentEndpoint(&session{p, *connectorFor(e)}, cmd, e)
		if s.LogsIn() && doctor.IsLearnerRejection(err) {
			if withToken, loginErr := connectorFor(e).ForLearner(endpoints); loginErr == nil {
				took, busy, err = defragmentEndpoint(&session{p, *withToken}, cmd, e)
			}
		}
		if isFatal(err, endpoints) {
			return err
		}
		if err != nil {
			p.warnf("Failed to defragment etcd member[%s]. took %s. (%v)\n", e, took, err)
			failure, left = err, append(left, e)
			if busy {
				break
			}
			continue
		}
		if err := p.printResult(defragOutput{e, took.Seconds()}, "Finished defragmenting etcd member[%s]. took %s", e, took); err != nil {
			return err
		}
	}
	if failure != nil {
		// each error was already printed
		return &cli.Error{Code: cli.ExitError, Hint: s.withEndpoints(left).maintenanceHint(failure)}
	}
	return nil
}

type defragOutput struct {
	Endpoint string  `json:"endpoint"`
	Seconds  float64 `json:"seconds"`
}

// defragmentEndpoint defragments one member. busy is true if the request timed out and the member
// may still be defragmenting.
func defragmentEndpoint(s *session, cmd *cobra.Command, endpoint string) (took time.Duration, busy bool, err error) {
	ctx, cancel, err := s.longContext(cmd, endpoint)
	if err != nil {
		return 0, false, err
	}
	defer cancel()
	c, err := s.Dial(s.Logger.Named("etcd-client"), endpoint)
	if err != nil {
		return 0, false, err
	}
	defer closeClient(c)
	if _, limited := ctx.Deadline(); !limited {
		if err := s.AwaitConnection(c); err != nil {
			return 0, false, err
		}
	}
	bar := s.bar("defragmenting "+endpoint, 0, nil)
	defer bar.Clear()
	start := time.Now()
	err = s.monitor(ctx, endpoint, func(ctx context.Context, _ *doctor.Monitor) error {
		_, err := c.Defragment(ctx, endpoint)
		return err
	})
	took = time.Since(start)
	if ctx.Err() != nil { // an unreachable member does not count as busy
		probe, cancel := s.Context()
		defer cancel()
		busy = s.CheckReachable(probe, endpoint) == nil
	}
	return took, busy, err
}

func newDowngradeCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "downgrade <subcommand>",
		Aliases: []string{"do"},
		Short:   "Manages a downgrade of the cluster version",
		GroupID: groupCluster,
	}
	group.AddCommand(
		&cobra.Command{
			Use: "validate <version>", Short: "Checks whether the cluster can be downgraded to a version",
			Run: p.run(runDowngrade),
		},
		&cobra.Command{
			Use: "enable <version>", Short: "Starts a downgrade, so that members write data the older version can read",
			Run: p.run(runDowngrade),
		},
		&cobra.Command{Use: "cancel", Short: "Cancels a downgrade in progress", Run: p.run(runDowngrade)},
	)
	return group
}

func runDowngrade(p *program, cmd *cobra.Command, args []string) error {
	action := clientv3.DowngradeCancel
	version := ""
	switch {
	case cmd.Name() == "cancel":
	case len(args) < 1:
		return cli.Failf(cli.ExitBadArgs, "TARGET_VERSION not provided")
	case len(args) > 1:
		return cli.Failf(cli.ExitBadArgs, "too many arguments")
	case args[0] == "":
		return cli.Failf(cli.ExitBadArgs, "target version not provided")
	case cmd.Name() == "enable":
		action = clientv3.DowngradeEnable
		version = args[0]
	default:
		action = clientv3.DowngradeValidate
		version = args[0]
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (textView, error) {
		resp, err := c.Downgrade(ctx, action, version)
		r := (*pb.DowngradeResponse)(resp)
		return textView{r, fmt.Sprintf("Downgrade %s success, cluster version %s", cmd.Name(), r.GetVersion())}, err
	})
}
