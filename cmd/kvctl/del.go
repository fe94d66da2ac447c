package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
)

// rangeDelay is how long "del a z" waits unless --range is set. The delay lets a user cancel who
// meant to delete two keys and not the range between them.
const rangeDelay = 2 * time.Second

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
	fs.BoolVar(&o.ranged, "range", false, "skip the warning and the 2-second delay before a range or all keys are deleted")
}

// request validates the arguments and builds the request. For an explicit range without --range, it
// prints a warning and waits for rangeDelay.
func (o *delOptions) request(args []string, errs io.Writer) (key string, opts []clientv3.OpOption, err error) {
	switch {
	case len(args) == 0 || len(args) > 2:
		return "", nil, cli.Failf(cli.ExitBadArgs, "del command needs one argument as key and an optional argument as range_end")
	case o.prefix && o.fromKey:
		return "", nil, cli.Fail(cli.ExitBadArgs, errPrefixAndFromKey)
	case len(args) == 2 && (o.prefix || o.fromKey):
		return "", nil, cli.Fail(cli.ExitBadArgs, errPrefixAndRange)
	case len(args) == 2:
		opts = append(opts, clientv3.WithRange(args[1]))
		if !o.ranged {
			fmt.Fprintf(errs, "Warning: Keys between %q and %q will be deleted. "+
				"Please interrupt the command within next 2 seconds to cancel. "+
				"You can provide `--range` flag to avoid the delay.\n", args[0], args[1])
			time.Sleep(rangeDelay)
		}
	}
	key, span := keyRange(args[0], o.prefix, o.fromKey)
	opts = append(opts, span...)
	if o.prevKV {
		opts = append(opts, clientv3.WithPrevKV())
	}
	return key, opts, nil
}

// delayDeleteAll warns and waits before all keys are deleted, because an empty key may come from an
// unset shell variable.
func (o *delOptions) delayDeleteAll(key string, errs io.Writer) {
	if key == "" && (o.prefix || o.fromKey) && !o.ranged {
		fmt.Fprintln(errs, "Warning: ALL keys will be deleted. Interrupt the command within 2 seconds to cancel. "+
			"Use --range to skip this delay.")
		time.Sleep(rangeDelay)
	}
}

func newDelCommand(p *program) *cobra.Command {
	var o delOptions
	cmd := &cobra.Command{
		Use:     "del [options] <key> [range_end]",
		Short:   "Deletes a key or the range of keys [key, range_end)",
		GroupID: groupKV,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runDel(p, cmd, args, &o) }),
	}
	o.bind(cmd)
	return cmd
}

func runDel(p *program, cmd *cobra.Command, args []string, o *delOptions) error {
	key, opts, err := o.request(args, p.errs)
	if err != nil {
		return err
	}
	if p.terminal { // as in etcdctl, scripts are not delayed
		o.delayDeleteAll(args[0], p.errs)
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

func (v delView) message() proto.Message { return v.DeleteRangeResponse }
