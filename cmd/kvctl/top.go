package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
)

const (
	// topCounters is how many prefixes are counted at a time, whatever the size of the
	// cluster.
	topCounters = 4096

	topPageBytes = 32 << 20 // of a page; a larger one is asked for again in parts
)

// topOptions are the flags of "top".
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
		Short: "Shows the busiest prefixes, the largest keys, or who uses what",
		Long: `Shows which prefixes are written to most, by watching for --time, and which prefixes
and keys are largest, by reading all keys once, page by page. A prefix is what a
key begins with up to its second (--depth) separator: /registry/pods/ in
/registry/pods/default/web-0.

It takes little memory however large the cluster is: with more than 4,096 prefixes
the small ones are guessed. Reading all keys is work for the cluster. Reads
leave no trace that could be watched: busy means written to.

With --users it shows instead what each user uses of the endpoints together, or
each host for calls without a user: calls, bytes and the members' time during
--time (0: since they started), and what it holds. This takes the role root.
JSON has all callers, also by endpoint.`,
		Example: `  kvctl top
  kvctl top --prefix /registry/ --depth 3 --time 1m
  kvctl top --users --cluster`,
		GroupID: groupCluster,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if err := noArguments("top", args); err != nil {
				return err
			}
			if o.depth < 1 || o.count < 1 || o.separator == "" {
				return cli.Failf(cli.ExitBadArgs, "--depth and --count must be at least 1, and --separator not empty")
			}
			switch fs := cmd.Flags(); {
			case o.users && (fs.Changed("prefix") || fs.Changed("separator") || fs.Changed("depth")):
				return cli.Failf(cli.ExitBadArgs, "--prefix, --separator and --depth are about keys, and do not go with --users")
			case o.users:
				return runTopUsers(p, cmd, &o)
			case fs.Changed("cluster"):
				return cli.Failf(cli.ExitBadArgs, "--cluster goes with --users: all members have the same keys")
			}
			return runTop(p, cmd, &o)
		}),
	}
	fs := cmd.Flags()
	fs.StringVar(&o.prefix, "prefix", "", "look at the keys that begin so")
	fs.StringVar(&o.separator, "separator", "/", "what parts of keys are set off by")
	fs.IntVar(&o.depth, "depth", 2, "how many parts a prefix has, beyond --prefix")
	fs.IntVar(&o.count, "count", 10, "how many lines of each kind to show")
	fs.DurationVar(&o.duration, "time", 5*time.Second, "how long to watch (0: do not)")
	fs.BoolVar(&o.users, "users", false, "show what each user or host uses")
	fs.Bool("cluster", false, "with --users: ask all members, not only the endpoints")
	return cmd
}

func runTop(p *program, cmd *cobra.Command, o *topOptions) error {
	s, err := p.prepare(cmd, topAnswer{})
	if err != nil {
		return err
	}
	if s.spec.MaxCallRecvMsgSize == 0 {
		s.spec.MaxCallRecvMsgSize = topPageBytes
	}
	c, err := s.connect()
	if err != nil {
		return err
	}
	defer closeClient(c)
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	a := topAnswer{topOptions: o}
	if o.duration > 0 {
		err = sampleWrites(ctx, s, c, o, &a)
	}
	if err == nil {
		err = scanKeys(ctx, s, c, o, &a)
	}
	switch {
	case err == nil:
		return p.print(a)
	case ctx.Err() == nil:
		return s.streamFailed(c, cli.ExitError, err)
	case a.writes == nil && a.keys == 0:
		return ctx.Err()
	}
	return cmp.Or(p.print(a), cli.Failf(cli.ExitInterrupted, "interrupted; this is what was seen until then"))
}

// prefixOf returns the prefix under which key is counted.
func (o *topOptions) prefixOf(key string) string {
	at := len(o.prefix)
	if strings.HasPrefix(key[at:], o.separator) {
		at += len(o.separator) // a separator in front sets nothing off
	}
	for range o.depth {
		next := strings.Index(key[at:], o.separator)
		if next < 0 {
			return key[:at] // what is not a part but a name
		}
		at += next + len(o.separator)
	}
	return key[:at]
}

// sampleWrites counts what is written for a while.
func sampleWrites(ctx context.Context, s *session, c *clientv3.Client, o *topOptions, a *topAnswer) error {
	writes := newCounters(topCounters, byCount)
	shown := s.bar("watching", int64(o.duration), cli.Time())
	defer shown.Clear()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// Watch does not return before a member has answered, and its context must outlast that.
	limit := time.AfterFunc(s.globals.commandTimeout, func() { cancel(context.DeadlineExceeded) })
	defer limit.Stop()
	from, opts := keyRange(o.prefix, true, false)
	watch := c.Watch(ctx, from, append(opts, clientv3.WithCreatedNotify(), clientv3.WithFragment())...)
	var over <-chan time.Time // begins when the watch does
	tick := time.NewTicker(cli.RedrawInterval)
	defer tick.Stop()
	var begun time.Time
	defer func() {
		if !begun.IsZero() {
			a.watched, a.writes = time.Since(begun), writes
		}
	}()
	for {
		select {
		case resp, ok := <-watch:
			if !ok || resp.Err() != nil {
				return cmp.Or(context.Cause(ctx), resp.Err(), errWatchEnded)
			}
			if resp.Created && limit.Stop() {
				begun, over = time.Now(), time.After(o.duration)
			}
			for _, e := range resp.Events {
				writes.add(o.prefixOf(string(e.GetKv().GetKey())), 1, int64(len(e.GetKv().GetKey())+len(e.GetKv().GetValue())))
			}
		case <-tick.C:
			if !begun.IsZero() {
				shown.Set(int64(time.Since(begun)))
			}
		case <-over:
			return nil
		}
	}
}

// scanKeys counts all keys and their sizes.
func scanKeys(ctx context.Context, s *session, c *clientv3.Client, o *topOptions, a *topAnswer) error {
	a.sizes = newCounters(topCounters, byBytes)
	serializable := true // each member answers without asking the leader
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, s.globals.commandTimeout)
		defer cancel()
		opts := []clientv3.OpOption{clientv3.WithRange(string(r.RangeEnd)), clientv3.WithRev(r.Revision), clientv3.WithLimit(r.Limit)}
		if serializable {
			resp, err := c.Get(ctx, string(r.Key), append(opts, clientv3.WithSerializable())...)
			if serializable = !errors.Is(err, rpctypes.ErrFutureRev); serializable { // else a member that lags has answered
				return (*pb.RangeResponse)(resp), err
			}
		}
		resp, err := c.Get(ctx, string(r.Key), opts...)
		return (*pb.RangeResponse)(resp), err
	}
	shown := &cli.Bar{}
	defer func() { shown.Clear() }()
	for page, err := range cli.Pages(read, o.prefix) {
		if err != nil {
			return err
		}
		if a.keys == 0 {
			shown = s.bar("reading", page.Count, cli.Count("keys"))
		}
		for _, kv := range page.Kvs {
			a.count(kv)
		}
		shown.Add(int64(len(page.Kvs)))
	}
	return nil
}

// topAnswer is the result of "top".
type topAnswer struct {
	*topOptions
	watched time.Duration
	writes  *counters  // nil: not watched
	sizes   *counters  // nil: interrupted before the keys were read
	largest []largeKey // the largest first

	keys, bytes int64
}

type largeKey struct {
	Key     string `json:"key"`
	Bytes   int64  `json:"bytes"`
	Version int64  `json:"version"`
}

// count counts a key.
func (a *topAnswer) count(kv *mvccpb.KeyValue) {
	size := int64(len(kv.GetKey()) + len(kv.GetValue()))
	a.keys++
	a.bytes += size
	a.sizes.add(a.prefixOf(string(kv.GetKey())), 1, size)
	at, _ := slices.BinarySearchFunc(a.largest, size, func(l largeKey, size int64) int { return cmp.Compare(size, l.Bytes) })
	if at >= a.topOptions.count {
		return
	}
	a.largest = slices.Insert(a.largest, at, largeKey{string(kv.GetKey()), size, kv.GetVersion()})
	a.largest = a.largest[:min(len(a.largest), a.topOptions.count)]
}

// name returns a prefix as it is shown.
func (a topAnswer) name(prefix string) string {
	if prefix == "" {
		return "(no prefix)"
	}
	return printable(prefix)
}

// printable escapes control characters of a key.
func printable(text string) string {
	quoted := strconv.Quote(text)
	return quoted[1 : len(quoted)-1]
}

func (a topAnswer) simple(g *page) {
	if a.writes != nil {
		seconds := a.watched.Seconds()
		g.linef("Busiest prefixes, watched for %s: %.1f writes/s", a.watched.Round(100*time.Millisecond), float64(a.writes.sum.Count)/seconds)
		rows := [][]string{{"PREFIX", "WRITES/S", "BYTES/S"}}
		for _, c := range a.writes.top(a.topOptions.count) {
			rows = append(rows, []string{a.name(c.Prefix), fmt.Sprintf("%.1f", float64(c.Count)/seconds), cli.Bytes().Text(int64(float64(c.Bytes) / seconds))})
		}
		g.line(alignColumns(rows))
	}
	if a.sizes == nil {
		return
	}
	g.linef("Largest prefixes, of %s keys with %s:", humanize.Comma(a.keys), cli.Bytes().Text(a.bytes))
	rows := [][]string{{"PREFIX", "KEYS", "BYTES"}}
	for _, c := range a.sizes.top(a.topOptions.count) {
		rows = append(rows, []string{a.name(c.Prefix), humanize.Comma(c.Count), cli.Bytes().Text(c.Bytes)})
	}
	g.line(alignColumns(rows))
	g.line("Largest keys:")
	rows = [][]string{{"KEY", "BYTES", "VERSIONS"}}
	for _, l := range a.largest {
		rows = append(rows, []string{printable(l.Key), cli.Bytes().Text(l.Bytes), humanize.Comma(l.Version)})
	}
	g.WriteString(alignColumns(rows))
}

func (a topAnswer) json(bool) any {
	whole := struct {
		Seconds float64    `json:"watched_seconds"`
		Writes  []counter  `json:"busiest_prefixes"`
		Keys    int64      `json:"keys"`
		Bytes   int64      `json:"bytes"`
		Sizes   []counter  `json:"largest_prefixes"`
		Largest []largeKey `json:"largest_keys"`
	}{a.watched.Seconds(), nil, a.keys, a.bytes, nil, a.largest}
	if a.writes != nil {
		whole.Writes = a.writes.top(a.topOptions.count)
	}
	if a.sizes != nil {
		whole.Sizes = a.sizes.top(a.topOptions.count)
	}
	return whole
}
