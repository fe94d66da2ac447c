package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/prose"
	"kvd/internal/base/table"
	"kvd/internal/base/terminal"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
	"kvd/internal/doctor"
)

// keyWork is the work of a command that uses package keys. A signal cancels ctx.
type keyWork func(ctx context.Context, c keys.Cluster) error

// withKeys connects to the cluster and runs do. See prepare for views.
func (p *program) withKeys(cmd *cobra.Command, do keyWork, views ...view) error {
	s, err := p.prepareForData(cmd, views...)
	if err != nil {
		return err
	}
	return s.withKeys(do)
}

// prepareForData is like prepare, but prompts on standard error, because standard output is often
// redirected to a file.
func (p *program) prepareForData(cmd *cobra.Command, views ...view) (*session, error) {
	out := p.out
	p.out = p.errs
	defer func() { p.out = out }()
	return p.prepare(cmd, views...)
}

func (s *session) withKeys(do keyWork) error {
	s.Spec.MaxCallRecvMsgSize = cmp.Or(s.Spec.MaxCallRecvMsgSize, max(topPageBytes, s.Spec.MaxCallSendMsgSize))
	// The default is too low for a server with a raised limit.
	s.Spec.MaxCallSendMsgSize = cmp.Or(s.Spec.MaxCallSendMsgSize, s.Spec.MaxCallRecvMsgSize)
	client, err := s.silenceLog().Connect()
	if err != nil {
		return err
	}
	defer closeClient(client)
	ctx, stop := hangUpContext()
	defer stop()
	context.AfterFunc(ctx, stop) // A second signal ends the process, even if its output is blocked.
	c := keys.Cluster{Client: client, Timeout: s.Timeout}
	if s.terminal {
		s.progress = progress.Steps(s.errs)
		c.Progress = s.progress
	}
	err = do(ctx, c)
	s.clearProgress()
	if err == nil {
		return nil
	}
	if ctx.Err() != nil && cli.AsError(err).Code == cli.ExitError && cli.AsError(err).Hint == "" {
		return ctx.Err()
	}
	// The client reports only the timeout, and logs why it could not connect.
	if cause := doctor.NoConnection.Detail(s.LastWarning.String()); cause != "" && errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("%w: %s", err, cause)
	}
	e := *cli.AsError(err)
	e.Hint = cmp.Or(e.Hint, s.hint(err))
	if e.Err != nil {
		e.Err = withoutStatusCode{e.Err}
	}
	return &e
}

// withoutStatusCode omits gRPC's prefix from the text of an error. Only etcdctl's commands must keep it.
type withoutStatusCode struct{ error }

func (e withoutStatusCode) Error() string {
	return regexp.MustCompile(`rpc error: code = \w+ desc = `).ReplaceAllString(e.error.Error(), "")
}

func (e withoutStatusCode) Unwrap() error { return e.error }

// readable returns the parts of a prefix that the user may read, and warns if that is not all of it.
func (p *program) readable(ctx context.Context, c keys.Cluster, prefix string) ([]browse.Interval, error) {
	parts, err := browse.Readable(ctx, c, prefix)
	if err == nil && !browse.Covers(parts, browse.Prefix(prefix)) {
		p.warnf("%s", limitedWarning)
	}
	return parts, err
}

const limitedWarning = "Warning: showing only the keys that your roles can read\n"

// scanKeys is like withKeys, but if the scan is denied, it suggests a narrower prefix as usage shows it.
// kvctl cannot look up the roles of a user with a certificate or token, and so cannot narrow the scan.
func (p *program) scanKeys(cmd *cobra.Command, usage string, do keyWork, views ...view) error {
	return p.withKeys(cmd, func(ctx context.Context, c keys.Cluster) error {
		err := do(ctx, c)
		if errors.Is(err, rpctypes.ErrPermissionDenied) {
			return &cli.Error{
				Code: cli.ExitError, Err: err,
				Hint: "give a prefix under which your roles can read every key, as in " + p.kvctl(usage),
			}
		}
		return err
	}, views...)
}

// optionalPrefix returns the first argument, or "" if there is none.
func optionalPrefix(args []string) string { return strings.Join(args[:min(len(args), 1)], "") }

// keyCommand completes a command that needs at least minArgs arguments.
func (p *program) keyCommand(cmd *cobra.Command, minArgs int, run func(args []string) error) *cobra.Command {
	cmd.GroupID = cmp.Or(cmd.GroupID, groupKV)
	cmd.Run = p.run(func(_ *program, _ *cobra.Command, args []string) error {
		if len(args) < minArgs {
			return missingArgument(cmd)
		}
		return run(args)
	})
	return cmd
}

func missingArgument(cmd *cobra.Command) error {
	return cli.Failf(cli.ExitBadArgs, "an argument is missing; usage: kvctl %s", cmd.Use)
}

// lineView is a result that is printed as soon as it is found: as text, or as one line of JSON.
type lineView struct {
	text   string
	object any
}

func (v lineView) simple(out *outputBuffer) { out.WriteString(v.text) }
func (v lineView) json(bool) any            { return v.object }

func newLsCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ls [options] [prefix]",
		Short: "Lists the keys and folders below a prefix",
		Long: `Lists one level of keys below a prefix. Keys that share the next path component are
grouped into a folder, which is shown with its key count and total size. Sizes include
the key names. To compute them, kvctl reads all values below the prefix.`,
	}
	var from backupOptions
	from.bind(cmd)
	tree := cmd.Flags().Bool("tree", false, "list all levels as an indented tree")
	separator := cmd.Flags().String("separator", "/", "separator between the components of a key (empty for a flat list)")
	return p.keyCommand(cmd, 0, func(args []string) error {
		q := browse.ListRequest{Prefix: browse.Key(optionalPrefix(args)), Separator: browse.Key(*separator)}
		return p.readKeys(cmd, &from, "ls PREFIX", func(ctx context.Context, c keys.Cluster) error {
			parts, err := p.readable(ctx, c, string(q.Prefix))
			if err != nil {
				return err
			}
			list := p.printLevel
			if *tree {
				list = p.printTree
			}
			return p.buffered(func() error { return list(ctx, c, parts, q) })
		})
	})
}

func (p *program) printLevel(ctx context.Context, c keys.Cluster, parts []browse.Interval, q browse.ListRequest) error {
	return browse.Walk(ctx, c, parts, q, func(e browse.Entry) error {
		count := ""
		if e.Folder {
			count = prose.Plural(e.Keys, "key")
		}
		return p.print(lineView{fmt.Sprintf("%14s %9s  %s\n", count, prose.Bytes(int64(e.Bytes)), browse.Escape(string(e.Key))), e})
	})
}

func (p *program) printTree(ctx context.Context, c keys.Cluster, parts []browse.Interval, q browse.ListRequest) error {
	return browse.WalkTree(ctx, c, parts, q, func(depth int, e browse.Entry) error {
		size := ""
		if !e.Folder {
			size = " (" + prose.Bytes(int64(e.Bytes)) + ")"
		}
		return p.print(lineView{strings.Repeat("  ", depth) + browse.Escape(string(e.Name)) + size + "\n", e})
	})
}

func newFindCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "find [options] <pattern>",
		Short: "Searches the names or values of keys",
		Long: `Prints the keys whose name contains the pattern, or with --values, whose value does.
All keys are read at one revision. Like grep, find exits with 1 if nothing matches.`,
		Example: `  kvctl find web-0
  kvctl find --prefix app/ --values --regexp 'port: 80(80)?\b'`,
	}
	var from backupOptions
	from.bind(cmd)
	var q browse.SearchRequest
	fs := cmd.Flags()
	prefix := fs.String("prefix", "", "search only the keys with this prefix")
	fs.BoolVar(&q.Values, "values", false, "search the values instead of the names")
	fs.BoolVar(&q.Regexp, "regexp", false, "treat the pattern as a regular expression in RE2 syntax")
	fs.BoolVarP(&q.IgnoreCase, "ignore-case", "i", false, "ignore the case of letters")
	fs.Int64Var(&q.Revision, "rev", 0, "revision to read at (0 for the current revision)")
	return p.keyCommand(cmd, 1, func(args []string) error {
		q.Pattern = args[0]
		if _, err := q.Compile(); err != nil {
			return cli.Fail(cli.ExitBadArgs, err)
		}
		found := false
		err := p.readKeys(cmd, &from, "find --prefix PREFIX PATTERN", func(ctx context.Context, c keys.Cluster) error {
			parts, err := p.readable(ctx, c, *prefix)
			if err != nil {
				return err
			}
			return c.Find(ctx, parts, q, func(key string) error {
				found = true
				return p.print(lineView{browse.Escape(key) + "\n", foundKey{browse.Key(key)}})
			})
		})
		if err != nil || found {
			return withExitCode(exitSearchFailed, err)
		}
		if !q.Regexp && strings.ContainsAny(q.Pattern, "*^$[") {
			p.printHint("the pattern is a plain substring; for wildcards, use --regexp")
		}
		return &cli.Error{Code: cli.ExitError}
	})
}

type foundKey struct {
	Key browse.Key `json:"key"`
}

func newHistoryCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "history [options] <key>",
		Short: "Lists the versions of a key",
		Long: `Lists the versions and deletions of a key since the last compaction, oldest first, with
the revision, the size of the key and value, and the beginning of the value. "kvctl get --rev"
reads a whole version. A version that is older than the last compaction is listed with the
revision of the compaction, at which it can still be read.

With --backup, the list has the time and the user of each change and the cause of each
deletion, and reaches back as far as the backup does. It ends at --at.`,
		Example: `  kvctl history app/color --diff
  kvctl history app/color --backup s3://backups/kvd
  kvctl get app/color --rev 2 --raw >old && kvctl put app/color --file old`,
	}
	var from backupOptions
	from.bind(cmd)
	diff := cmd.Flags().Bool("diff", false, "show how each version differs from the previous one")
	return p.keyCommand(cmd, 1, func(args []string) error {
		if from.wanted() {
			return runHistoryFromBackup(p, cmd, &from, args[0], *diff)
		}
		return p.withKeys(cmd, func(ctx context.Context, c keys.Cluster) error {
			var previous *mvccpb.KeyValue
			history, err := c.History(ctx, args[0], func(e *mvccpb.Event, readable int64) error {
				a := versionView(e, readable)
				if *diff {
					a.text += keys.DiffValues(previous.GetValue(), e.Kv.Value)
				}
				previous = e.Kv
				return p.print(a)
			})
			switch {
			case err != nil:
				return err
			case previous == nil && history.Compacted > 0:
				return fmt.Errorf("the key has not existed since the compaction at revision %d", history.Compacted)
			case previous == nil:
				return browse.ErrNoKey
			case history.Unconfirmed:
				p.warnf("Warning: the server did not confirm that this history is complete\n")
			case history.Compacted > 0:
				p.printHint(fmt.Sprintf("versions that were replaced up to revision %d have been compacted", history.Compacted))
			}
			return nil
		}, lineView{})
	})
}

func versionView(e *mvccpb.Event, readable int64) lineView {
	kv := e.Kv
	change := "changed"
	detail := fmt.Sprintf(" %9s  %s", prose.Bytes(int64(browse.SizeOf(kv))), preview(kv.Value))
	if e.Type == mvccpb.Event_DELETE {
		change, detail = "deleted", ""
	} else if kv.Version == 1 {
		change = "created"
	}
	if readable != kv.ModRevision {
		detail += fmt.Sprintf("  (unchanged since %d)", kv.ModRevision)
	}
	return lineView{fmt.Sprintf("revision %-8d %s%s\n", readable, change, detail), struct {
		browse.Version
		Readable int64  `json:"readable_revision,string"`
		Change   string `json:"change"`
		Value    []byte `json:"value_base64"`
	}{browse.VersionOf(kv), readable, change, kv.Value}}
}

// preview returns the beginning of a value on one line.
func preview(value []byte) string {
	const runes = 48
	text := strings.ReplaceAll(string(value[:min(len(value), utf8.UTFMax*runes)]), `\`, `\\`)
	return terminal.Cut(strings.NewReplacer("\n", `\x0a`, "\t", `\x09`).Replace(browse.EscapeLines(text)), runes)
}

func newLocksCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "locks [prefix]",
		Short: "Lists locks with their holders and waiters",
		Long: `Lists the locks and elections below a prefix. Waiters are listed in the order in which they
will acquire the lock. Revoking the holder's lease releases a lock. Clients of the lock NAME wait
for all older keys below NAME/. If such a key is unrelated, the lock is shown as blocked by
that key.`,
		GroupID: groupLocks,
	}
	return p.keyCommand(cmd, 0, func(args []string) error {
		return p.scanKeys(cmd, "locks PREFIX", func(ctx context.Context, c keys.Cluster) error {
			list, err := browse.Locks(ctx, c, optionalPrefix(args))
			if err != nil {
				return err
			}
			if list.Limited {
				p.warnf("%s", limitedWarning)
			}
			return p.print(locksView{list})
		}, locksView{})
	})
}

type locksView struct{ browse.LockList }

func (v locksView) simple(out *outputBuffer) {
	if header, rows := v.table(); len(rows) > 0 {
		out.WriteString(table.AlignColumns(append([][]string{header}, rows...)))
	}
}

func (v locksView) table() (header []string, rows [][]string) {
	for _, lock := range v.Locks {
		for i, c := range append([]browse.Contender{*cmp.Or(lock.Holder, lock.Blocker)}, lock.Waiters...) {
			state, left := "holder", "unknown"
			if i > 0 {
				state = "waiter " + strconv.Itoa(i)
			} else if lock.Blocker != nil {
				state = "blocked by " + browse.Escape(string(c.Key))
			} else if lock.Uncertain {
				state = "oldest readable"
			}
			if c.Lease == "" {
				left = "unlimited"
			}
			if c.TTL != nil {
				left = (time.Duration(*c.TTL) * time.Second).String()
			}
			rows = append(rows, []string{browse.Escape(string(lock.Name)), state, c.Lease, left, browse.Escape(string(c.Value))})
		}
	}
	return []string{"LOCK", "STATE", "LEASE", "REMAINING", "VALUE"}, rows
}
