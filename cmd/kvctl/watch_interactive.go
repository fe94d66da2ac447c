package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/client/txnsyntax"
	"kvd/internal/state/watch/eager"
)

// runWatchInteractive reads requests until the input ends or a watch fails. Each watch runs, with
// its command, in a separate goroutine. This goroutine handles all input lines and prints all
// events, in order of arrival.
func runWatchInteractive(p *program, cmd *cobra.Command, fromEnv []string) error {
	p.data = requestInput()
	s, c, err := p.open(cmd, watchView{})
	if err != nil {
		return err
	}
	defer closeClient(c)
	s.reportWaiting(c)
	p.promptIfInteractive(watchHelp)
	// Each "progress" line prints one response.
	ctx := metadata.AppendToOutgoingContext(context.Background(), eager.Key, string(eager.Off))
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()

	// A read from standard input cannot be interrupted, so this goroutine may outlive the function.
	// The process exits right afterwards.
	lines := make(chan string)
	limit := p.maxInputBytes()
	watches := interactiveWatches{events: make(chan watchEvent), failed: make(chan error)}
	go func() {
		in := bufio.NewReader(p.in)
		for {
			line, err := bounded.ReadLine(in, limit)
			if errors.Is(err, io.EOF) && p.isInteractive() { // Ctrl-D
				watches.fail(ctx, nil)
				return
			}
			if err != nil {
				watches.fail(ctx, cli.Failf(cli.ExitInvalidInput, "error reading watch request line: %w", err))
				return
			}
			select {
			case lines <- strings.TrimSuffix(line, "\n"):
			case <-ctx.Done():
				return
			}
		}
	}()

	for {
		select {
		case line := <-lines:
			if p.isInteractive() {
				if !runTypedWatchLine(ctx, s, c, line, fromEnv, watches) {
					return nil
				}
			} else if err := runWatchLine(ctx, s, c, line, fromEnv, watches); err != nil {
				return err
			}
		case e := <-watches.events:
			if err := s.printWatchResponse(e.resp); err != nil {
				return err
			}
			close(e.printed)
		case err := <-watches.failed:
			return err
		}
	}
}

// interactiveWatches holds the channels from the watch goroutines to the goroutine that prints.
type interactiveWatches struct {
	events chan watchEvent // unbuffered, so a slow terminal slows down the watches
	failed chan error      // stops all watches; nil means a normal exit
}

type watchEvent struct {
	resp    clientv3.WatchResponse
	printed chan struct{} // closed after resp has been printed
}

func (w interactiveWatches) fail(ctx context.Context, err error) {
	select {
	case w.failed <- err:
	case <-ctx.Done():
	}
}

// follow sends each response of a watch to be printed, waits until it has been printed, and then
// runs the command. It returns when the watch ends or ctx is canceled.
func (w interactiveWatches) follow(ctx context.Context, s *session, watch clientv3.WatchChan, command []string) {
	for resp := range watch {
		e := watchEvent{resp, make(chan struct{})}
		select {
		case w.events <- e:
		case <-ctx.Done():
			return
		}
		select {
		case <-e.printed:
		case <-ctx.Done():
			return
		}
		if err := s.runWatchCommand(resp, command); err != nil {
			w.fail(ctx, err)
			return
		}
	}
}

const watchHelp = `Type "watch [options] <key> [range_end] [-- command]", "progress", or "exit".`

// runTypedWatchLine runs a line that the user typed at a terminal. An error is printed and does not
// stop the running watches. It returns false if the user asked to exit.
func runTypedWatchLine(
	ctx context.Context, s *session, c *clientv3.Client, line string, fromEnv []string, watches interactiveWatches,
) bool {
	switch verb, _, _ := strings.Cut(strings.TrimSpace(line), " "); verb {
	case "":
	case "exit", "quit":
		return false
	case "watch", "progress":
		s.report(runWatchLine(ctx, s, c, line, fromEnv, watches))
	default:
		s.warnf("%s\n", watchHelp)
	}
	return true
}

// runWatchLine runs one line of input. As in etcdctl, some invalid lines are reported and ignored,
// and others return an error.
func runWatchLine(ctx context.Context, s *session, c *clientv3.Client, line string, fromEnv []string, watches interactiveWatches) error {
	words, err := txnsyntax.SplitWords(line)
	switch {
	case err != nil:
		return cli.Fail(cli.ExitInvalidInput, err)
	case len(words) == 0:
		fmt.Fprintf(s.errs, "Invalid command: %s (watch and progress supported)\n", line)
		return nil
	case words[0] == "progress":
		if err := c.RequestProgress(ctx); err != nil {
			return s.clusterError(cli.ExitError, err)
		}
		return nil
	case words[0] != "watch":
		fmt.Fprintf(s.errs, "Invalid command %s (only support watch)\n", line)
		return nil
	case len(words) < 2 && len(fromEnv) == 0:
		fmt.Fprintf(s.errs, "Invalid command %s (command type or key is not provided)\n", line)
		return nil
	}
	var o watchOptions
	fs := pflag.NewFlagSet("watch", pflag.ContinueOnError)
	fs.SetOutput(s.errs)
	o.bind(fs)
	if err := fs.Parse(words[1:]); err != nil {
		return cli.Fail(cli.ExitBadArgs, err)
	}
	r, err := o.request(fs.Args(), fs.ArgsLenAtDash(), fromEnv)
	switch {
	case errors.Is(err, errWatchArgs) && len(r.command) == 0, errors.Is(err, errWatchConflict), errors.Is(err, errWatchNoCommand):
		return cli.Fail(cli.ExitBadArgs, err)
	case err != nil:
		fmt.Fprintf(s.errs, "Invalid command %s (%v)\n", line, err)
		return nil
	}
	go watches.follow(ctx, s, c.Watch(ctx, r.key, r.opts...), r.command)
	return nil
}
