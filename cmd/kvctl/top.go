package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/connectivity"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/table"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
)

const topPageBytes = 32 << 20 // maximum size of a page of keys; a larger page is retried with fewer keys

// topOptions holds the flags of "top".
type topOptions struct {
	prefix    string
	separator string
	depth     int
	count     int
	duration  time.Duration
	users     bool
}

func newTopCommand(p *program) *cobra.Command {
	var o topOptions
	cmd := &cobra.Command{
		Use:   "top [options]",
		Short: "Shows the busiest prefixes, the largest keys, or resource usage by user",
		Long: `Shows the most frequently written prefixes, and the largest prefixes and keys. kvctl
watches writes for the period set by --time. It then reads all keys once, page by page,
which puts load on the cluster. Reads by other clients are not counted.

Keys are grouped by their first --depth components. By default, the key
/registry/pods/default/web-0 counts toward /registry/pods/. To bound memory usage, kvctl
tracks at most 4,096 prefixes. If there are more, the figures for small prefixes are
estimates.

With --users, the command instead shows resource usage per user, summed over the
endpoints. Requests without a user are grouped by client host. Requests, bytes and server
time are measured over the period set by --time. With --time=0, they are totals since each
member started. Connections, watches, leases and memory are current values. The JSON
output lists all callers and includes a breakdown by endpoint. --users requires the root
role.`,
		Example: `  kvctl top
  kvctl top --prefix /registry/ --depth 3 --time 1m
  kvctl top --users --cluster`,
		GroupID: groupCluster,
		Run: p.run(func(p *program, cmd *cobra.Command, _ []string) error {
			if o.depth < 1 || o.count < 1 || o.separator == "" {
				return cli.Failf(cli.ExitBadArgs, "--depth and --count must be at least 1, and --separator must not be empty")
			}
			switch fs := cmd.Flags(); {
			case o.users && (fs.Changed("prefix") || fs.Changed("separator") || fs.Changed("depth")):
				return cli.Failf(cli.ExitBadArgs, "--prefix, --separator and --depth cannot be used with --users")
			case o.users:
				return runTopUsers(p, cmd, &o)
			case fs.Changed("cluster"):
				return cli.Failf(cli.ExitBadArgs, "--cluster requires --users, because all members have the same keys")
			}
			return runTop(p, cmd, &o)
		}),
	}
	fs := cmd.Flags()
	fs.StringVar(&o.prefix, "prefix", "", "count only the keys with this prefix")
	fs.StringVar(&o.separator, "separator", "/", "separator between the components of a key")
	fs.IntVar(&o.depth, "depth", 2, "number of key components to group by, after --prefix")
	fs.IntVar(&o.count, "count", 10, "number of rows to show in each table")
	fs.DurationVar(&o.duration, "time", 5*time.Second, "how long to sample (0 to skip sampling)")
	fs.BoolVar(&o.users, "users", false, "show resource usage by user or client host")
	fs.Bool("cluster", false, "with --users: query all members instead of only --endpoints")
	return cmd
}

func runTop(p *program, cmd *cobra.Command, o *topOptions) error {
	s, err := p.prepare(cmd, topView{})
	if err != nil {
		return err
	}
	s.Spec.MaxCallRecvMsgSize = cmp.Or(s.Spec.MaxCallRecvMsgSize, topPageBytes)
	c, err := s.Connect()
	if err != nil {
		return err
	}
	defer closeClient(c)
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	a := topView{&keys.Stats{StatsOptions: keys.StatsOptions{Prefix: o.prefix, Separator: o.separator, Depth: o.depth, Count: o.count}}}
	if o.duration > 0 {
		bar := s.bar("watching", int64(o.duration), progress.Time())
		show := func(elapsed time.Duration) { bar.Set(int64(elapsed)) }
		err = a.SampleWrites(ctx, c, o.duration, s.Timeout, progress.RedrawInterval, show)
		bar.Clear()
	}
	// A restarted member without quorum serves reads, but creates no watch.
	unwatched := errors.Is(err, context.DeadlineExceeded) && c.ActiveConnection().GetState() != connectivity.TransientFailure
	if err == nil || unwatched {
		err = scanKeys(ctx, s, c, o, &a)
	}
	if err == nil && unwatched {
		s.warnf("Warning: writes are not shown, because no watch was created within %v; the cluster may have no quorum\n", s.Timeout)
	}
	switch {
	case err == nil:
		return p.print(a)
	case ctx.Err() == nil:
		return s.streamFailed(c, cli.ExitError, err)
	case a.Writes == nil && a.Keys == 0:
		return ctx.Err()
	}
	return cmp.Or(p.print(a), cli.Failf(cli.ExitInterrupted, "interrupted; the results are incomplete"))
}

// scanKeys counts all keys and their sizes.
func scanKeys(ctx context.Context, s *session, c *clientv3.Client, o *topOptions, a *topView) error {
	a.BeginScan()
	read := keys.RangeReader(ctx, c, s.Timeout)
	bar := &progress.Bar{}
	defer func() { bar.Clear() }()
	for page, err := range keys.CurrentPages(read, o.prefix) {
		if err != nil {
			return err
		}
		if a.Keys == 0 {
			bar = s.bar("reading", page.Count, progress.Count("keys"))
		}
		for _, kv := range page.Kvs {
			a.AddKey(kv)
		}
		bar.Add(int64(len(page.Kvs)))
	}
	return nil
}

// topView is the view of "top".
type topView struct{ *keys.Stats }

// name formats a prefix for display.
func (v topView) name(prefix string) string {
	if prefix == "" {
		return "(no prefix)"
	}
	return browse.Escape(prefix)
}

func (v topView) simple(out *outputBuffer) {
	if v.Writes != nil {
		seconds := v.Watched.Seconds()
		out.linef("Busiest prefixes, watched for %s: %.1f writes/s",
			v.Watched.Round(100*time.Millisecond), float64(v.Writes.Sum.Count)/seconds)
		rows := [][]string{{"PREFIX", "WRITES/S", "BYTES/S"}}
		for _, c := range v.Writes.Top(v.Count) {
			writes := fmt.Sprintf("%.1f", float64(c.Count)/seconds)
			rows = append(rows, []string{v.name(c.Prefix), writes, progress.Bytes().Text(int64(float64(c.Bytes) / seconds))})
		}
		out.line(table.AlignColumns(rows))
	}
	if v.Sizes == nil {
		return
	}
	out.linef("Largest prefixes (%s keys, %s in total):", humanize.Comma(v.Keys), progress.Bytes().Text(v.Bytes))
	rows := [][]string{{"PREFIX", "KEYS", "BYTES"}}
	for _, c := range v.Sizes.Top(v.Count) {
		rows = append(rows, []string{v.name(c.Prefix), humanize.Comma(c.Count), progress.Bytes().Text(c.Bytes)})
	}
	out.line(table.AlignColumns(rows))
	out.line("Largest keys:")
	rows = [][]string{{"KEY", "BYTES", "VERSIONS"}}
	for _, l := range v.Largest {
		rows = append(rows, []string{browse.Escape(l.Key), progress.Bytes().Text(l.Bytes), humanize.Comma(l.Version)})
	}
	out.WriteString(table.AlignColumns(rows))
}

func (v topView) json(bool) any {
	whole := struct {
		Seconds float64         `json:"watched_seconds"`
		Writes  []keys.Counter  `json:"busiest_prefixes"`
		Keys    int64           `json:"keys"`
		Bytes   int64           `json:"bytes"`
		Sizes   []keys.Counter  `json:"largest_prefixes"`
		Largest []keys.LargeKey `json:"largest_keys"`
	}{v.Watched.Seconds(), []keys.Counter{}, v.Keys, v.Bytes, []keys.Counter{}, orEmpty(v.Largest)}
	if v.Writes != nil {
		whole.Writes = orEmpty(v.Writes.Top(v.Count))
	}
	if v.Sizes != nil {
		whole.Sizes = orEmpty(v.Sizes.Top(v.Count))
	}
	return whole
}
