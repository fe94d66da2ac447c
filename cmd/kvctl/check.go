package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
)

const (
	perfDuration = 60 * time.Second
	perfKeyBytes = 256
	perfValBytes = 1024

	scaleKeyBytes = 512
	scaleValBytes = 512

	cleanupTimeout = 30 * time.Second
)

// perfLoad is how hard "check perf" tries.
type perfLoad struct {
	writesPerSecond int
	clients         int
}

func perfLoads() map[string]perfLoad {
	return map[string]perfLoad{"s": {150, 50}, "m": {1000, 200}, "l": {8000, 500}, "xl": {15000, 1000}}
}

// scaleLoad is how much "check datascale" writes.
type scaleLoad struct {
	keys    int
	clients int
}

func scaleLoads() map[string]scaleLoad {
	return map[string]scaleLoad{"s": {10_000, 50}, "m": {100_000, 200}, "l": {1_000_000, 500}, "xl": {3_000_000, 1000}}
}

// loadNames are the names of the loads, short ones first.
var loadNames = []string{"s", "m", "l", "xl", "small", "medium", "large", "xLarge"}

func loadName(name string) string {
	if i := slices.Index(loadNames, name); i >= 4 {
		return loadNames[i-4]
	}
	return name
}

// checkOptions are the flags that both checks have.
type checkOptions struct {
	load     string
	prefix   string
	compact  bool
	defrag   bool
	duration time.Duration // of perf; tests take less
}

func (o *checkOptions) bind(cmd *cobra.Command, prefix string) {
	fs := cmd.Flags()
	fs.StringVar(&o.load, "load", "s", "how hard to try: s(small), m(medium), l(large) or xl(xLarge)")
	fs.StringVar(&o.prefix, "prefix", prefix, "what the keys begin with that are written, and deleted in the end")
	fs.BoolVar(&o.compact, "auto-compact", false, "compact the store at its last revision in the end")
	fs.BoolVar(&o.defrag, "auto-defrag", false, "defragment the endpoints in the end")
	_ = cmd.RegisterFlagCompletionFunc("load", cli.OneOf("small", "medium", "large", "xLarge")) // the flag is declared above
}

func newCheckCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "check <subcommand>",
		Short:   "Measures what a cluster can take",
		GroupID: groupUtility,
	}
	perf, scale := checkOptions{duration: perfDuration}, checkOptions{}
	perfCmd := &cobra.Command{
		Use:   "perf [options]",
		Short: "Measures whether a cluster keeps up with a load",
		Long: `Writes for a minute at a steady pace and says whether the cluster kept up: at least
90 % of the writes, none slower than 0.5 s, a standard deviation below 0.1 s.

load          s      m      l      xl
writes/s    150   1000   8000   15000
clients      50    200    500    1000

It writes real data (1 KiB a key) to the cluster that it measures: not for one
that is short of space or whose clients are sensitive.
`,
		Run: p.run(func(p *program, cmd *cobra.Command, _ []string) error { return runCheckPerf(p, cmd, &perf) }),
	}
	perf.bind(perfCmd, "/etcdctl-check-perf/")
	scaleCmd := &cobra.Command{
		Use:   "datascale [options]",
		Short: "Measures how much memory a server needs for more data",
		Long: `Writes data to the first endpoint, prints by how much the memory of the server
grew, as its /metrics tell, and deletes the data.

load          s        m          l          xl
keys     10,000  100,000  1,000,000   3,000,000    of 1 KiB each
clients      50      200        500        1000
`,
		Run: p.run(func(p *program, cmd *cobra.Command, _ []string) error { return runCheckScale(p, cmd, &scale) }),
	}
	scale.bind(scaleCmd, "/etcdctl-check-datascale/")
	group.AddCommand(perfCmd, scaleCmd)
	return group
}

// checkPrefixEmpty refuses to write among keys that are there already.
func checkPrefixEmpty(prefix string) request {
	return func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithLimit(1), clientv3.WithKeysOnly())
		if err == nil && len(resp.Kvs) > 0 {
			return cli.Failf(cli.ExitInvalidInput, "prefix %q has keys. Delete with 'kvctl del --prefix %s' first", prefix, prefix)
		}
		return err
	}
}

// deleteCheckKeys deletes what a check wrote and gives the space back if it was asked.
func deleteCheckKeys(s *session, c *clientv3.Client, o *checkOptions) error {
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	resp, err := c.Delete(ctx, o.prefix, clientv3.WithPrefix())
	if err != nil {
		return fmt.Errorf("cleanup failed during key deletion, \"kvctl del --prefix %s\" does it again: %w", o.prefix, err)
	}
	if o.compact {
		if err := s.printLine("Compacting with revision %d", resp.Header.GetRevision()); err != nil {
			return err
		}
		if _, err := c.Compact(ctx, resp.Header.GetRevision(), clientv3.WithCompactPhysical()); err != nil {
			return err
		}
		if err := s.printLine("Compacted with revision %d", resp.Header.GetRevision()); err != nil {
			return err
		}
	}
	if !o.defrag {
		return nil
	}
	for _, e := range s.spec.Endpoints {
		if err := s.printLine("Defragmenting %q", e); err != nil {
			return err
		}
		if _, err := c.Defragment(ctx, e); err != nil {
			return err
		}
		if err := s.printLine("Defragmented %q", e); err != nil {
			return err
		}
	}
	return nil
}

// startCheck connects the clients of a check, which is to write below prefix. The caller
// closes them.
func startCheck(p *program, cmd *cobra.Command, prefix string, clients int) (*session, loadClients, error) {
	s, err := p.prepare(cmd)
	if err != nil {
		return nil, nil, err
	}
	all, err := newLoadClients(s, clients)
	if err != nil {
		return nil, nil, err
	}
	if err := s.callWith(all[0], checkPrefixEmpty(prefix)); err != nil {
		all.close()
		return nil, nil, err
	}
	return s, all, nil
}

func runCheckPerf(p *program, cmd *cobra.Command, o *checkOptions) error {
	load, ok := perfLoads()[loadName(o.load)]
	if !ok {
		return cli.Failf(cli.ExitBadFeature, "unknown load option %v", o.load)
	}
	s, all, err := startCheck(p, cmd, o.prefix, load.clients)
	if err != nil {
		return err
	}
	defer all.close()
	ctx, cancel := signalContext()
	defer cancel()
	shown := s.bar("writing", int64(o.duration), cli.Time())
	tokens := paced(ctx, load.writesPerSecond, o.duration, load.clients, func(passed time.Duration) { shown.Set(int64(passed)) })
	t := all.load(ctx, tokens, o.prefix, perfKeyBytes, perfValBytes, func() {})
	shown.Clear()
	if err := deleteCheckKeys(s, all[0], o); err != nil {
		return s.clusterError(cli.ExitError, err)
	}
	if ctx.Err() != nil {
		return cli.Failf(cli.ExitInterrupted, "interrupted; what was written is deleted again")
	}
	lines, passed := t.verdict(load.writesPerSecond)
	end := map[bool]string{true: "PASS", false: "FAIL"}[passed]
	for _, l := range append(lines, end) {
		if err := p.printLine("%s", l); err != nil {
			return err
		}
	}
	if !passed {
		return &cli.Error{Code: cli.ExitError, Hint: "disks that sync slowly are the usual reason: look at kvd's wal_fsync and backend_commit durations in /metrics; then at the network between members, and at other work on the hosts"}
	}
	return nil
}

func runCheckScale(p *program, cmd *cobra.Command, o *checkOptions) error {
	load, ok := scaleLoads()[loadName(o.load)]
	if !ok {
		return cli.Failf(cli.ExitBadFeature, "unknown load option %v", o.load)
	}
	s, all, err := startCheck(p, cmd, o.prefix, load.clients)
	if err != nil {
		return err
	}
	defer all.close()
	before, err := residentBytes(s)
	if err != nil {
		return cli.Failf(cli.ExitError, "could not read process_resident_memory_bytes before the put operations: %w", err)
	}
	if err := p.printLine("Start data scale check for work load [%v key-value pairs, %v bytes per key-value, %v concurrent clients].",
		load.keys, scaleKeyBytes+scaleValBytes, load.clients); err != nil {
		return err
	}
	ctx, cancel := signalContext()
	defer cancel()
	shown := s.bar("writing", int64(load.keys), cli.Count("keys"))
	t := all.load(ctx, numberOf(ctx, load.keys), o.prefix, scaleKeyBytes, scaleValBytes, func() { shown.Add(1) })
	shown.Clear()
	after, err := residentBytes(s)
	err = errors.Join(err, deleteCheckKeys(s, all[0], o))
	switch {
	case err != nil:
		return s.clusterError(cli.ExitError, err)
	case ctx.Err() != nil:
		return cli.Failf(cli.ExitInterrupted, "interrupted; what was written is deleted again")
	case len(t.errors) > 0:
		for _, l := range t.errorLines() {
			if err := p.printLine("%s", l); err != nil {
				return err
			}
		}
		return &cli.Error{Code: cli.ExitError}
	}
	return p.printLine("PASS: Approximate system memory used : %.2f MB.", (after-before)/(1<<20))
}
