package main

import (
	"context"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
)

// delOptions holds the flags of "del", on the command line or in a transaction.
type delOptions struct {
	prefix  bool
	prevKV  bool
	fromKey bool
	ranged  bool
}

func (o *delOptions) bind(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.BoolVar(&o.prefix, "prefix", false, "delete all keys with the prefix <key>")
	fs.BoolVar(&o.prevKV, "prev-kv", false, "return the deleted key-value pairs")
	fs.BoolVar(&o.fromKey, "from-key", false, "delete <key> and all keys after it, in byte order")
	fs.BoolVar(&o.ranged, "range", false, "allow deleting the range [key, range_end), or all keys")
}

// request validates the arguments and builds the request.
//
// A second argument may be meant as a second key, and an empty key may come from an unset shell
// variable, so both need --range. Under the name etcdctl they do not, because its scripts rely on that.
func (o *delOptions) request(args []string, etcdctl bool) (key string, opts []clientv3.OpOption, err error) {
	allowsRange := o.ranged || etcdctl
	switch {
	case len(args) == 0 || len(args) > 2:
		return "", nil, cli.Failf(cli.ExitBadArgs, "del command needs one argument as key and an optional argument as range_end")
	case o.prefix && o.fromKey:
		return "", nil, cli.Fail(cli.ExitBadArgs, errPrefixAndFromKey)
	case len(args) == 2 && (o.prefix || o.fromKey):
		return "", nil, cli.Fail(cli.ExitBadArgs, errPrefixAndRange)
	case len(args) == 2 && !allowsRange:
		return "", nil, cli.Failf(cli.ExitBadArgs, "del with two arguments deletes every key from %q up to %q; "+
			"add --range to do that, or use one del for each key", args[0], args[1])
	case args[0] == "" && (o.prefix || o.fromKey) && !allowsRange:
		return "", nil, cli.Failf(cli.ExitBadArgs, "the key is empty, so del would delete all keys; add --range to do that")
	case len(args) == 2:
		opts = append(opts, clientv3.WithRange(args[1]))
	}
	key, span := keyRange(args[0], o.prefix, o.fromKey)
	opts = append(opts, span...)
	if o.prevKV {
		opts = append(opts, clientv3.WithPrevKV())
	}
	return key, opts, nil
}

func newDelCommand(p *program) *cobra.Command {
	var o delOptions
	cmd := &cobra.Command{
		Use:   "del [options] <key> [range_end]",
		Short: "Deletes a key or the range of keys [key, range_end)",
		Long: `Deletes a key, the keys with a prefix, or the range of keys [key, range_end), and prints
how many keys it deleted.

Deleting a range, or all keys, needs --range, except under the name etcdctl.

$ kvctl del app/a app/z --range
$ kvctl del '' --prefix --range`,
		GroupID: groupKV,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runDel(p, cmd, args, &o) }),
	}
	o.bind(cmd)
	return cmd
}

func runDel(p *program, cmd *cobra.Command, args []string, o *delOptions) error {
	key, opts, err := o.request(args, p.etcdctl)
	if err != nil {
		return err
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (delView, error) {
		resp, err := c.Delete(ctx, key, opts...)
		return delView{(*pb.DeleteRangeResponse)(resp)}, err
	})
}

type delView struct{ *pb.DeleteRangeResponse }

func (v delView) simple(out *outputBuffer) {
	out.line(v.GetDeleted())
	for _, kv := range v.GetPrevKvs() {
		out.pair(kv)
	}
}

func (v delView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	out.line(`"Deleted" :`, v.GetDeleted())
	for _, kv := range v.GetPrevKvs() {
		out.pairFields("Prev", kv)
	}
}
