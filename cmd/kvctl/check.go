package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/shell"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/loadtest"
)

const cleanupTimeout = 30 * time.Second

// checkOptions holds the flags shared by "check perf" and "check datascale".
type checkOptions struct {
	load    string
	prefix  string
	compact bool
	defrag  bool
}

func (o *checkOptions) bind(cmd *cobra.Command, prefix string) {
	fs := cmd.Flags()
	fs.StringVar(&o.load, "load", "s", "workload size: s(small), m(medium), l(large) or xl(xLarge)")
	fs.StringVar(&o.prefix, "prefix", prefix, "prefix of the test keys, which are deleted afterwards")
	fs.BoolVar(&o.compact, "auto-compact", false, "compact to the latest revision after the test")
	fs.BoolVar(&o.defrag, "auto-defrag", false, "defragment the endpoints after the test")
	_ = cmd.RegisterFlagCompletionFunc("load", cli.OneOf("small", "medium", "large", "xLarge")) // the flag is declared above
}

func newCheckCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "check <subcommand>",
		Short:   "Runs load tests against the cluster",
		GroupID: groupUtility,
	}
	var perf, scale checkOptions
	perfCmd := &cobra.Command{
		Use:   "perf [options]",
		Short: "Tests whether the cluster sustains a given write rate",
		Long: `Writes at a fixed rate for one minute. The test passes if the cluster reaches more than
90% of that rate, no request takes longer than 0.5 s, and the standard deviation of the
latency is at most 0.1 s.

load          s      m      l      xl
writes/s    150   1000   8000   15000
clients      50    200    500    1000

The test writes real data (1 KiB per key). Do not run it on a cluster that is low on
space or serves latency-sensitive clients.
`,
		Run: p.run(perf.command(perf.runPerf)),
	}
	perf.bind(perfCmd, "/etcdctl-check-perf/")
	scaleCmd := &cobra.Command{
		Use:   "datascale [options]",
		Short: "Measures the server memory needed for additional data",
		Long: `Writes test data, reports how much the memory usage of the first endpoint grew, and
deletes the data. Memory usage is read from the endpoint's /metrics.

load          s        m          l          xl
keys     10,000  100,000  1,000,000   3,000,000    of 1 KiB each
clients      50      200        500        1000
`,
		Run: p.run(scale.command(scale.runScale)),
	}
	scale.bind(scaleCmd, "/etcdctl-check-datascale/")
	group.AddCommand(perfCmd, scaleCmd)
	return group
}

// checkPrefixEmpty returns an error if keys exist under the prefix, because the cleanup would
// delete them.
func (o *checkOptions) checkPrefixEmpty(ctx context.Context, c *clientv3.Client) error {
	resp, err := c.Get(ctx, o.prefix, clientv3.WithPrefix(), clientv3.WithLimit(1), clientv3.WithKeysOnly())
	if err == nil && len(resp.Kvs) > 0 {
		return cli.Failf(cli.ExitInvalidInput, "prefix %q has keys. Delete with %s first",
			o.prefix, shell.Cite("kvctl", "del", "--prefix", o.prefix))
	}
	return err
}

// deleteCheckKeys deletes the test keys. It then compacts and defragments if the flags request it.
func deleteCheckKeys(s *session, c *clientv3.Client, o *checkOptions) error {
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	resp, err := c.Delete(ctx, o.prefix, clientv3.WithPrefix())
	if err != nil {
		return fmt.Errorf("cleanup failed during key deletion; retry with %s: %w", s.kvctl("del --prefix "+shell.Quote(o.prefix)), err)
	}
	// An output error must not stop the cleanup. It recurs when the result is printed.
	announce := func(format string, arg any) { _ = s.printLine(format, arg) }
	if o.compact {
		announce("Compacting with revision %d", resp.Header.GetRevision())
		if _, err := c.Compact(ctx, resp.Header.GetRevision(), clientv3.WithCompactPhysical()); err != nil {
			return err
		}
		announce("Compacted with revision %d", resp.Header.GetRevision())
	}
	if !o.defrag {
		return nil
	}
	for _, e := range s.Spec.Endpoints {
		announce("Defragmenting %q", e)
		if _, err := c.Defragment(ctx, e); err != nil {
			return err
		}
		announce("Defragmented %q", e)
	}
	return nil
}

// command returns a command that connects the load clients and runs check, provided that the prefix
// is empty.
func (o *checkOptions) command(check func(*session, loadtest.Clients, loadtest.Workload) error) command {
	return func(p *program, cmd *cobra.Command, _ []string) error {
		load, known := loadtest.WorkloadNamed(o.load)
		if !known {
			return cli.Failf(cli.ExitBadFeature, "unknown load option %v", o.load)
		}
		s, err := p.prepare(cmd)
		if err != nil {
			return err
		}
		all, err := loadtest.Connect(load.Clients, func() (*clientv3.Client, error) {
			return s.Dial(s.Logger.Named("client"), s.Spec.Endpoints...)
		})
		if err != nil {
			return err
		}
		defer all.Close()
		if err := s.callWith(all[0], o.checkPrefixEmpty); err != nil {
			return err
		}
		return check(s, all, load)
	}
}

type perfOutput struct {
	Passed    bool    `json:"passed"`
	Rate      float64 `json:"writes_per_second"`
	Slowest   float64 `json:"slowest_seconds"`
	Deviation float64 `json:"stddev_seconds"`
}

func (o *checkOptions) runPerf(s *session, all loadtest.Clients, load loadtest.Workload) error {
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	bar := s.bar("writing", int64(loadtest.PerfDuration), progress.Time())
	t := all.Perf(ctx, load, o.prefix, func(passed time.Duration) { bar.Set(int64(passed)) })
	bar.Clear()
	if err := deleteCheckKeys(s, all[0], o); err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	if ctx.Err() != nil {
		return cli.Failf(cli.ExitInterrupted, "interrupted; the test keys were deleted")
	}
	lines, passed := t.Verdict(load.WritesPerSecond)
	end := map[bool]string{true: "PASS", false: "FAIL"}[passed]
	result := perfOutput{passed, t.Rate(), t.Slowest(), t.Deviation()}
	if err := s.printResult(result, "%s\n%s", strings.Join(lines, "\n"), end); err != nil {
		return err
	}
	if !passed {
		return &cli.Error{
			Code: cli.ExitError,
			Hint: "the usual cause is a slow disk; check the wal_fsync and backend_commit durations in /metrics, " +
				"then the network between members, then other load on the hosts",
		}
	}
	return nil
}

type scaleOutput struct {
	Bytes int64 `json:"memory_bytes"`
}

func (o *checkOptions) runScale(s *session, all loadtest.Clients, load loadtest.Workload) error {
	before, err := s.ResidentBytes()
	if err != nil {
		return cli.Failf(cli.ExitError, "could not read process_resident_memory_bytes before the put operations: %w", err)
	}
	if err := s.printLine("Start data scale check for work load [%v key-value pairs, %v bytes per key-value, %v concurrent clients].",
		load.Keys, loadtest.ScalePairBytes, load.Clients); err != nil {
		return err
	}
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	bar := s.bar("writing", int64(load.Keys), progress.Count("keys"))
	t := all.Scale(ctx, load, o.prefix, func() { bar.Add(1) })
	bar.Clear()
	after, err := s.ResidentBytes()
	err = errors.Join(err, deleteCheckKeys(s, all[0], o))
	switch {
	case err != nil:
		return s.clusterError(cli.ExitError, err)
	case ctx.Err() != nil:
		return cli.Failf(cli.ExitInterrupted, "interrupted; the test keys were deleted")
	case t.Failed():
		return cmp.Or[error](s.printLine("%s", strings.Join(t.ErrorLines(), "\n")), &cli.Error{Code: cli.ExitError})
	}
	return s.printResult(scaleOutput{int64(after - before)}, "PASS: Approximate system memory used : %.2f MB.", (after-before)/(1<<20))
}
