package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/base/shell"
)

var errPutArgs = errors.New("put command needs 1 argument and input from stdin or 2 arguments")

// putOptions holds the flags of "put", on the command line or in a transaction.
type putOptions struct {
	lease       string
	prevKV      bool
	ignoreValue bool
	ignoreLease bool
	file        string
}

func (o *putOptions) bind(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.StringVar(&o.lease, "lease", "0", "lease ID (in hexadecimal) to attach to the key")
	fs.BoolVar(&o.prevKV, "prev-kv", false, "return the previous key-value pair")
	fs.BoolVar(&o.ignoreValue, "ignore-value", false, "keep the key's current value")
	fs.BoolVar(&o.ignoreLease, "ignore-lease", false, "keep the key's current lease")
}

// request validates the arguments and builds the request. If args has no value, request reads the
// value from in, up to limit bytes.
func (o *putOptions) request(args []string, in io.Reader, limit int64) (key, value string, opts []clientv3.OpOption, err error) {
	switch {
	case len(args) == 0:
		return "", "", nil, cli.Fail(cli.ExitBadArgs, errPutArgs)
	case o.ignoreValue && len(args) > 1:
		return "", "", nil, cli.Failf(cli.ExitBadArgs, "put command needs only 1 argument when 'ignore-value' is set")
	case len(args) > 2: // The error omits the arguments, because errors get logged and a value may be secret.
		return "", "", nil, &cli.Error{
			Code: cli.ExitBadArgs,
			Err:  fmt.Errorf("put takes a key and a value, but got %d arguments; quote a value that contains spaces", len(args)),
			Hint: "to pass the value as one argument, write " + shell.Quote(strings.Join(args[1:], " ")),
		}
	case o.ignoreValue:
		opts = append(opts, clientv3.WithIgnoreValue())
	case len(args) > 1:
		value = args[1]
	default:
		text, err := bounded.ReadAll(in, limit)
		if bounded.IsTooLarge(err) { // The exit code is that of a request that is too large.
			return "", "", nil, cli.Failf(cli.ExitError, "read the value from standard input: %w, or raise --max-request-bytes", err)
		}
		if err != nil || len(text) == 0 {
			return "", "", nil, cli.Fail(cli.ExitBadArgs, errPutArgs)
		}
		value = string(text)
	}
	lease, err := strconv.ParseInt(o.lease, 16, 64)
	if err != nil {
		return "", "", nil, cli.Failf(cli.ExitBadArgs, "bad lease ID (%w), expecting ID in Hex", err)
	}
	opts = append(opts, clientv3.WithLease(clientv3.LeaseID(lease))) // 0 means no lease
	if o.prevKV {
		opts = append(opts, clientv3.WithPrevKV())
	}
	if o.ignoreLease {
		opts = append(opts, clientv3.WithIgnoreLease())
	}
	return args[0], value, opts, nil
}

func newPutCommand(p *program) *cobra.Command {
	var o putOptions
	cmd := &cobra.Command{
		Use:   "put [options] <key> <value> (<value> can also be given from stdin)",
		Short: "Sets the value of a key",
		Long: `Sets the value of a key.

If <value> is omitted and --ignore-value is not set, the value is read from
standard input:

$ kvctl put config < config.yaml

If <value> begins with '-', put '--' before it so that it is not parsed as a flag:

$ kvctl put temperature -- -5
$ kvctl put -- temperature -5
`,
		GroupID: groupKV,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runPut(p, cmd, args, &o) }),
	}
	o.bind(cmd)
	cmd.Flags().StringVar(&o.file, "file", "", "file whose exact bytes are the value, which may be empty; - is standard input")
	return cmd
}

func runPut(p *program, cmd *cobra.Command, args []string, o *putOptions) error {
	readsInput := o.file == "-" || o.file == "" && len(args) == 1 && !o.ignoreValue
	if cmd.Flags().Changed("file") {
		if len(args) != 1 || o.ignoreValue {
			return cli.Failf(cli.ExitBadArgs, "put --file takes a key, and neither a value nor --ignore-value")
		}
		value, err := o.readFile(p, cmd)
		if err != nil {
			return cli.Fail(cli.ExitBadArgs, err)
		}
		args = []string{args[0], string(value)}
	}
	if len(args) == 1 && !o.ignoreValue {
		p.promptIfInteractive("Type the value, then press Ctrl-D on an empty line.")
	}
	key, value, opts, err := o.request(args, p.in, p.maxInputBytes())
	if err != nil {
		return err
	}
	if readsInput {
		p.data = &dataInput{}
		if line, rest, _ := strings.Cut(value, "\n"); rest != "" { // A password alone may well be the value.
			p.data.firstLine = line
		}
	}
	return callAndPrint(p, cmd, func(ctx context.Context, c *clientv3.Client) (putView, error) {
		resp, err := c.Put(ctx, key, value, opts...)
		return putView{(*pb.PutResponse)(resp)}, err
	})
}

func (o *putOptions) readFile(p *program, cmd *cobra.Command) ([]byte, error) {
	if err := cli.CheckPaths(cmd, nil, p.getenv); err != nil {
		return nil, err
	}
	in := p.in
	if o.file != "-" {
		file, err := os.Open(o.file)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		in = file
	}
	limit := p.maxRequestBytes()
	value, err := bounded.ReadAll(in, limit)
	if bounded.IsTooLarge(err) {
		return nil, fmt.Errorf("the file exceeds the request size limit of %d bytes; "+
			"store less, or raise --max-request-bytes here and max-request-bytes on the members", limit)
	}
	return value, err
}

type putView struct{ *pb.PutResponse }

func (v putView) simple(out *outputBuffer) {
	out.line("OK")
	if v.GetPrevKv() != nil {
		out.pair(v.GetPrevKv())
	}
}

func (v putView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	if v.GetPrevKv() != nil {
		out.pairFields("Prev", v.GetPrevKv())
	}
}
