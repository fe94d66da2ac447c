package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/browse"
)

var (
	errPrefixAndFromKey = errors.New("`--prefix` and `--from-key` cannot be set at the same time, choose one")
	errPrefixAndRange   = errors.New("too many arguments, only accept one argument when `--prefix` or `--from-key` is set")
)

// getOptions holds the flags of "get", on the command line or in a transaction.
type getOptions struct {
	consistency string
	order       string
	sortBy      string
	limit       int64
	rev         int64
	prefix      bool
	fromKey     bool
	keysOnly    bool
	countOnly   bool
	valueOnly   bool
	stream      bool
	raw, decode bool

	minCreateRev, maxCreateRev int64
	minModRev, maxModRev       int64

	backup backupOptions
}

func (o *getOptions) bind(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.StringVar(&o.consistency, "consistency", "l", "read consistency: l (linearizable) or s (serializable)")
	fs.StringVar(&o.order, "order", "", "order of the results: ASCEND or DESCEND")
	fs.StringVar(&o.sortBy, "sort-by", "", "sort by CREATE, KEY, MODIFY, VALUE or VERSION")
	fs.Int64Var(&o.limit, "limit", 0, "maximum number of results (0 for no limit)")
	fs.BoolVar(&o.prefix, "prefix", false, "get all keys with the prefix <key>")
	fs.BoolVar(&o.fromKey, "from-key", false, "get <key> and all keys after it, in byte order")
	fs.Int64Var(&o.rev, "rev", 0, "revision to read at (0 for the current revision)")
	fs.BoolVar(&o.keysOnly, "keys-only", false, "get keys without their values")
	fs.BoolVar(&o.countOnly, "count-only", false, "get only the number of keys (with --write-out=fields)")
	fs.BoolVar(&o.valueOnly, "print-value-only", false, "print values without their keys (with --write-out=simple)")
	fs.Int64Var(&o.minCreateRev, "min-create-rev", 0, "omit keys created before this revision")
	fs.Int64Var(&o.maxCreateRev, "max-create-rev", 0, "omit keys created after this revision")
	fs.Int64Var(&o.minModRev, "min-mod-rev", 0, "omit keys last modified before this revision")
	fs.Int64Var(&o.maxModRev, "max-mod-rev", 0, "omit keys last modified after this revision")
	fs.BoolVar(&o.stream, "stream", false, "receive the response in chunks, using the RangeStream RPC")

	// These fail only for a flag that was not declared above.
	_ = cmd.RegisterFlagCompletionFunc("consistency", cli.OneOf("l", "s"))
	_ = cmd.RegisterFlagCompletionFunc("order", cli.OneOf("ASCEND", "DESCEND"))
	_ = cmd.RegisterFlagCompletionFunc("sort-by", cli.OneOf("CREATE", "KEY", "MODIFY", "VALUE", "VERSION"))
}

// request validates the flags and arguments and builds the request. The checks run in etcdctl's
// order, so both tools report the same error first.
func (o *getOptions) request(args []string) (key string, opts []clientv3.OpOption, err error) {
	switch {
	case len(args) > 2:
		return "", nil, &cli.Error{
			Code: cli.ExitBadArgs, Err: fmt.Errorf("get takes a key and an optional range end; unexpected argument %q", args[2]),
			Hint: "to read several keys, use --prefix, or use the txn command with one get per key",
		}
	case len(args) == 0:
		return "", nil, cli.Failf(cli.ExitBadArgs, "get command needs one argument as key and an optional argument as range_end")
	case o.prefix && o.fromKey:
		return "", nil, cli.Fail(cli.ExitBadArgs, errPrefixAndFromKey)
	case o.keysOnly && o.countOnly:
		return "", nil, cli.Failf(cli.ExitBadArgs, "`--keys-only` and `--count-only` cannot be set at the same time, choose one")
	}
	if opts, err = readConsistency(o.consistency); err != nil {
		return "", nil, err
	}
	key = args[0]
	if len(args) > 1 {
		if o.prefix || o.fromKey {
			return "", nil, cli.Fail(cli.ExitBadArgs, errPrefixAndRange)
		}
		opts = append(opts, clientv3.WithRange(args[1]))
	}
	opts = append(opts, clientv3.WithLimit(o.limit), clientv3.WithRev(max(o.rev, 0)))
	sorted, err := o.sort()
	if err != nil {
		return "", nil, err
	}
	opts = append(opts, sorted)
	key, span := keyRange(key, o.prefix, o.fromKey)
	opts = append(opts, span...)
	if o.keysOnly {
		opts = append(opts, clientv3.WithKeysOnly())
	}
	if o.countOnly {
		opts = append(opts, clientv3.WithCountOnly())
	}
	bounds, err := o.bounds()
	return key, append(opts, bounds...), err
}

func (o *getOptions) sort() (clientv3.OpOption, error) {
	orders := map[string]clientv3.SortOrder{
		"":        clientv3.SortNone,
		"ASCEND":  clientv3.SortAscend,
		"DESCEND": clientv3.SortDescend,
	}
	order, ok := orders[strings.ToUpper(o.order)]
	if !ok {
		return nil, cli.Failf(cli.ExitBadFeature, "bad sort order %v", o.order)
	}
	targets := map[string]clientv3.SortTarget{
		"":        clientv3.SortByKey,
		"CREATE":  clientv3.SortByCreateRevision,
		"KEY":     clientv3.SortByKey,
		"MODIFY":  clientv3.SortByModRevision,
		"VALUE":   clientv3.SortByValue,
		"VERSION": clientv3.SortByVersion,
	}
	target, ok := targets[strings.ToUpper(o.sortBy)]
	if !ok {
		return nil, cli.Failf(cli.ExitBadFeature, "bad sort target %v", o.sortBy)
	}
	return clientv3.WithSort(target, order), nil
}

// bounds returns the revision filters. The error messages contain etcdctl's variable names, because
// scripts may match them.
func (o *getOptions) bounds() ([]clientv3.OpOption, error) {
	switch {
	case o.maxCreateRev > 0 && o.minCreateRev > o.maxCreateRev:
		return nil, cli.Failf(cli.ExitBadFeature, "getMinCreateRev(=%v) > getMaxCreateRev(=%v)", o.minCreateRev, o.maxCreateRev)
	case o.maxModRev > 0 && o.minModRev > o.maxModRev:
		return nil, cli.Failf(cli.ExitBadFeature, "getMinModRev(=%v) > getMaxModRev(=%v)", o.minModRev, o.maxModRev)
	}
	return []clientv3.OpOption{ // 0 means unbounded
		clientv3.WithMinCreateRev(max(o.minCreateRev, 0)), clientv3.WithMaxCreateRev(max(o.maxCreateRev, 0)),
		clientv3.WithMinModRev(max(o.minModRev, 0)), clientv3.WithMaxModRev(max(o.maxModRev, 0)),
	}, nil
}

// readConsistency returns the options for a value of --consistency.
func readConsistency(consistency string) ([]clientv3.OpOption, error) {
	switch consistency {
	case "s":
		return []clientv3.OpOption{clientv3.WithSerializable()}, nil
	case "l":
		return nil, nil
	}
	return nil, cli.Failf(cli.ExitBadFeature, "unknown consistency flag %q", consistency)
}

// keyRange returns the range that key denotes with --prefix or --from-key. Stored keys are never
// empty, so an empty key stands for the smallest possible key.
func keyRange(key string, prefix, fromKey bool) (string, []clientv3.OpOption) {
	switch {
	case !prefix && !fromKey:
		return key, nil
	case key == "":
		return "\x00", []clientv3.OpOption{clientv3.WithFromKey()}
	case prefix:
		return key, []clientv3.OpOption{clientv3.WithPrefix()}
	}
	return key, []clientv3.OpOption{clientv3.WithFromKey()}
}

func newGetCommand(p *program) *cobra.Command {
	var o getOptions
	cmd := &cobra.Command{
		Use:     "get [options] <key> [range_end]",
		Short:   "Gets a key or a range of keys",
		GroupID: groupKV,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runGet(p, cmd, args, &o) }),
	}
	o.bind(cmd)
	o.backup.bind(cmd)
	cmd.Flags().BoolVar(&o.raw, "raw", false, "write exactly the bytes of one value, even to a terminal; fails if the key does not exist")
	cmd.Flags().BoolVar(&o.decode, "decode", false, "print Kubernetes objects and JSON documents as YAML")
	return cmd
}

func runGet(p *program, cmd *cobra.Command, args []string, o *getOptions) error {
	key, opts, err := o.request(args)
	if err != nil {
		return err
	}
	if o.raw && (o.decode || o.prefix || o.fromKey || o.keysOnly || len(args) > 1) {
		return cli.Failf(cli.ExitBadArgs, "--raw writes one value, so it cannot be used with a range, --keys-only or --decode")
	}
	if o.backup.wanted() {
		return runGetFromBackup(p, cmd, o, key, opts)
	}
	prepare := p.prepare
	if o.raw || o.decode {
		prepare = p.prepareForData
	}
	s, err := prepare(cmd, getView{})
	if err != nil {
		return err
	}
	var resp *clientv3.GetResponse
	err = s.call(func(ctx context.Context, c *clientv3.Client) (err error) {
		if err := o.checkFormat(p); err != nil {
			return err
		}
		resp, err = o.get(ctx, c, key, opts)
		return err
	})
	if err != nil {
		return err
	}
	return o.print(p, resp)
}

func (o *getOptions) print(p *program, resp *clientv3.GetResponse) error {
	if o.raw {
		if len(resp.Kvs) == 0 {
			return browse.ErrNoKey
		}
		_, err := p.out.Write(resp.Kvs[0].Value)
		return withExitCode(cli.ExitIO, err)
	}
	for i := 0; o.decode && i < len(resp.Kvs); i++ {
		kv := resp.Kvs[i]
		if text, ok := browse.Decode(kv.Value); ok {
			kv.Value = bytes.TrimSuffix(text, []byte("\n"))
			if o.valueOnly && len(resp.Kvs) > 1 {
				kv.Value = append([]byte("---\n"), kv.Value...)
			}
		} else if bytes.HasPrefix(kv.Value, []byte("k8s")) && !browse.IsText(kv.Value) {
			p.warnf("Warning: cannot decode %q, which is encrypted, damaged or too large\n", kv.Key)
		}
	}
	return p.print(getView{(*pb.RangeResponse)(resp), o.valueOnly})
}

func (o *getOptions) get(ctx context.Context, c *clientv3.Client, key string, opts []clientv3.OpOption) (*clientv3.GetResponse, error) {
	if !o.stream {
		return c.Get(ctx, key, opts...)
	}
	pieces, err := c.GetStream(ctx, key, opts...)
	if err != nil {
		return nil, err
	}
	return clientv3.GetStreamToGetResponse(pieces)
}

// checkFormat rejects flags that are incompatible with the output format.
func (o *getOptions) checkFormat(p *program) error {
	if o.countOnly && p.globals.format != "fields" {
		return cli.Failf(cli.ExitBadArgs, "--count-only is only for `--write-out=fields`")
	}
	if (o.raw || o.decode) && p.globals.format != "simple" {
		return cli.Failf(cli.ExitBadArgs, "--raw and --decode are only for `--write-out=simple`")
	}
	if o.valueOnly && p.globals.format != "simple" {
		return cli.Failf(cli.ExitBadArgs, "print-value-only is only for `--write-out=simple`")
	}
	return nil
}

type getView struct {
	*pb.RangeResponse
	valueOnly bool
}

func (v getView) simple(out *outputBuffer) {
	for _, kv := range v.GetKvs() {
		if !v.valueOnly {
			out.dataLine(kv.GetKey())
		}
		out.dataLine(kv.GetValue())
	}
}

// encodeJSON prints what writeJSON would, but one key at a time, so that the whole text is never in
// memory. The response must have a key.
func (v getView) encodeJSON(out *outputBuffer) error {
	frame, err := json.Marshal(&pb.RangeResponse{Header: v.Header, Kvs: []*mvccpb.KeyValue{nil}, More: v.More, Count: v.Count})
	if err != nil {
		return err
	}
	before, after, _ := bytes.Cut(frame, []byte("null")) // All other values are numbers or Booleans.
	out.Write(before)
	encoder := json.NewEncoder(out)
	for i, kv := range v.Kvs {
		if i > 0 {
			out.WriteByte(',')
		}
		if err := encoder.Encode(kv); err != nil {
			return err
		}
		out.Truncate(out.Len() - 1) // the encoder's newline
		out.spill()
	}
	out.Write(after)
	return out.WriteByte('\n')
}

func (v getView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	for _, kv := range v.GetKvs() {
		out.pairFields("", kv)
	}
	out.line(`"More" :`, v.GetMore())
	out.line(`"Count" :`, v.GetCount())
}
