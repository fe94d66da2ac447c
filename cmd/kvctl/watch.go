package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
)

var (
	errWatchArgs      = errors.New("bad number of arguments")
	errWatchConflict  = errors.New("bad number of arguments (found conflicting environment key)")
	errWatchNoCommand = errors.New("bad number of arguments (found separator --, but no commands)")
	errWatchEnded     = errors.New("watch is canceled by the server")
)

// watchOptions holds the flags of "watch", on the command line or in interactive mode.
type watchOptions struct {
	rev            int64
	prefix         bool
	prevKV         bool
	progressNotify bool
	interactive    bool
}

func (o *watchOptions) bind(fs *pflag.FlagSet) {
	fs.BoolVarP(&o.interactive, "interactive", "i", false, "read watch and progress requests from standard input")
	fs.BoolVar(&o.prefix, "prefix", false, "watch all keys with the prefix <key>")
	fs.Int64Var(&o.rev, "rev", 0, "revision to start from (0 for new events only)")
	fs.BoolVar(&o.prevKV, "prev-kv", false, "return the previous key-value pair with each event")
	fs.BoolVar(&o.progressNotify, "progress-notify", false, "request periodic progress notifications from the server")
}

// watchRequest describes one watch and the command to run for each event.
type watchRequest struct {
	key     string
	opts    []clientv3.OpOption
	command []string // if empty, events are only printed
}

// watchedRange returns the key and range end from the environment. KVCTL_ variables take precedence
// over ETCDCTL_ variables.
func watchedRange(p *program) (span []string, err error) {
	for _, prefix := range envPrefixes {
		key := p.getenv(prefix + "WATCH_KEY")
		end := p.getenv(prefix + "WATCH_RANGE_END")
		switch {
		case key == "" && end != "":
			return nil, cli.Failf(cli.ExitBadArgs, "%sWATCH_KEY is empty but got %sWATCH_RANGE_END=%q", prefix, prefix, end)
		case key != "" && end != "":
			return []string{key, end}, nil
		case key != "":
			return []string{key}, nil
		}
	}
	return nil, nil
}

// request builds a watch from parsed arguments. dash is the index at which the command after "--"
// starts, or -1 if there is no "--".
func (o *watchOptions) request(args []string, dash int, fromEnv []string) (watchRequest, error) {
	var r watchRequest
	span := args
	if dash >= 0 {
		span = args[:dash]
		r.command = args[dash:]
		if len(r.command) == 0 {
			return r, errWatchNoCommand
		}
	}
	if len(fromEnv) > 0 {
		if len(span) > 0 {
			return r, errWatchConflict
		}
		span = fromEnv
	}
	if len(span) == 0 {
		return r, errWatchArgs
	}
	if len(span) > 2 {
		return r, fmt.Errorf("watch takes a key and an optional range end; "+
			"unexpected argument %q (to run a command, put -- before it)", span[2])
	}
	r.key = span[0]
	r.opts = append(r.opts, clientv3.WithRev(o.rev))
	if len(span) == 2 {
		if o.prefix {
			return r, errors.New("`range_end` and `--prefix` are mutually exclusive")
		}
		r.opts = append(r.opts, clientv3.WithRange(span[1]))
	}
	if o.prefix {
		r.opts = append(r.opts, clientv3.WithPrefix())
	}
	if o.prevKV {
		r.opts = append(r.opts, clientv3.WithPrevKV())
	}
	if o.progressNotify {
		r.opts = append(r.opts, clientv3.WithProgressNotify())
	}
	return r, nil
}

func newWatchCommand(p *program) *cobra.Command {
	var o watchOptions
	cmd := &cobra.Command{
		Use:   "watch [options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
		Short: "Watches events on a key, a prefix or a range",
		Long: `Watches a key, a prefix or a range, and prints events as they occur.

A command after '--' runs once per event. It receives the event in the environment
variables KVD_WATCH_REVISION, KVD_WATCH_EVENT_TYPE, KVD_WATCH_KEY and KVD_WATCH_VALUE, and
in the same variables with the prefix ETCD_. The type, key and value are quoted.

You can also specify the range to watch with KVCTL_WATCH_KEY and KVCTL_WATCH_RANGE_END.

With -i, kvctl reads one request per line from standard input:

watch [options] <key or prefix> [range_end] [-- command]
progress`,
		GroupID: groupKV,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runWatch(p, cmd, args, &o) }),
	}
	o.bind(cmd.Flags())
	return cmd
}

func runWatch(p *program, cmd *cobra.Command, args []string, o *watchOptions) error {
	fromEnv, err := watchedRange(p)
	if err != nil {
		return err
	}
	if o.interactive && len(args) > 0 {
		return cli.Failf(cli.ExitBadArgs, "watch -i reads its requests from standard input; unexpected argument %q", args[0])
	}
	if o.interactive {
		return runWatchInteractive(p, cmd, fromEnv)
	}
	r, err := o.request(args, cmd.ArgsLenAtDash(), fromEnv)
	if err != nil {
		return cli.Fail(cli.ExitBadArgs, err)
	}
	s, c, err := p.open(cmd, watchView{})
	if err != nil {
		return err
	}
	defer closeClient(c)
	s.reportWaiting(c)
	for resp := range c.Watch(clientv3.WithRequireLeader(context.Background()), r.key, r.opts...) {
		if err := s.printWatchResponse(resp); err != nil {
			return err
		}
		if err := s.runWatchCommand(resp, r.command); err != nil {
			return err
		}
	}
	return cli.Fail(cli.ExitInterrupted, errWatchEnded)
}

func (s *session) printWatchResponse(resp clientv3.WatchResponse) error {
	if resp.Canceled {
		s.warnf("watch was canceled (%v)\n", resp.Err())
		hint := s.hint(resp.Err())
		if resp.CompactRevision > 0 {
			hint = fmt.Sprintf("the history before revision %d has been compacted; "+
				"use --rev=%[1]d to start from the oldest available revision", resp.CompactRevision)
		}
		s.printHint(hint)
	}
	if resp.IsProgressNotify() {
		if err := s.printLine("progress notify: %d", resp.Header.GetRevision()); err != nil {
			return err
		}
	}
	return s.print(watchView{&resp})
}

// runWatchCommand runs the command for each event of a response.
func (s *session) runWatchCommand(resp clientv3.WatchResponse, command []string) error {
	if len(command) == 0 {
		return nil
	}
	if err := s.runner().RunForEvents(command, resp); err != nil {
		fmt.Fprintf(s.errs, "command %q error (%v)\n", command, err)
		return &cli.Error{Code: cli.ExitError}
	}
	return nil
}

type watchView struct{ *clientv3.WatchResponse }

func (v watchView) simple(out *outputBuffer) {
	for _, e := range v.Events {
		out.line(e.GetType())
		if e.GetPrevKv() != nil {
			out.pair(e.GetPrevKv())
		}
		out.pair(e.GetKv())
	}
}

func (v watchView) fields(out *outputBuffer) {
	out.header(v.Header)
	for _, e := range v.Events {
		out.line(`"Type" :`, e.GetType())
		if e.GetPrevKv() != nil {
			out.pairFields("Prev", e.GetPrevKv())
		}
		out.pairFields("", e.GetKv())
	}
}

func (v watchView) json(bool) any { return v.WatchResponse }

func (v watchView) message() proto.Message {
	return &pb.WatchResponse{
		Header:          v.Header,
		Events:          v.Events,
		CompactRevision: v.CompactRevision,
		Canceled:        v.Canceled,
		Created:         v.Created,
	}
}
