package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/grpclog"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/manual"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/subprocess"
	"kvd/internal/doctor"
	"kvd/internal/health/remedy"
)

// program holds the standard streams, environment and global flags of one kvctl invocation. It must
// not be reused for a second command line.
type program struct {
	etcdctl  bool // the binary was invoked under this name
	in       io.Reader
	out      io.Writer
	errs     io.Writer
	environ  []string
	terminal bool // errs is a terminal, so print hints instead of JSON log lines
	grpcLog  func(grpclog.LoggerV2)
	member   apiclient.LocalMember
	shell    remedy.Shell // for the commands that messages suggest
	tty      string       // the path of the controlling terminal

	setMaxProcs func(int) int // runtime.GOMAXPROCS; nil if the setting must stay

	data *dataInput // nil unless the command reads data from in

	progress func(step string, done, total int64) // draws on the terminal; nil if there is none

	silencedWarning *apiclient.LastWarning // nil unless the command has called silenceLog

	// prepare sets these fields.
	hasExpiredCertificate bool
	mayNameOtherCluster   bool // the endpoints are not yet known to belong to the local member's cluster

	globals globals
	isJSON  bool  // standard output takes no text; see textOutput
	outcome error // the command's error, which bypasses cobra; see run
}

// execute runs a command line and returns the exit code. args excludes the program name.
func (p *program) execute(args []string) int {
	root := newRootCommand(p, commandOf(args))
	if len(args) > 0 && args[0] == "gen-man" { // added only on demand, so that "g" remains short for "get"
		root.AddCommand(newManualCommand(p))
	}
	if len(args) > 0 && args[0] == "h" { // short for "help" in etcdctl, which has no "history"
		args = append([]string{"help"}, args[1:]...)
	}
	cmd, _, err := root.Find(args)
	if typed, meant := intendedCommand(err); meant != "" {
		p.warnf("Error: unknown command %q for \"kvctl\"; did you mean \"kvctl %s\"?\nRun 'kvctl --help' for usage.\n", typed, meant)
		return cli.ExitError
	}
	if p.setMaxProcs != nil && !worksInParallel(cmd) {
		p.setMaxProcs(1)
	}
	if !cli.Execute(root, args, cli.Streams{In: p.in, Out: p.out, Errs: p.errs, Terminal: p.terminal}) {
		if cmd.Name() == "diff" || cmd.Name() == "find" {
			return exitSearchFailed
		}
		return cli.ExitError
	}
	return p.report(p.outcome)
}

func newManualCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use: "gen-man <directory>", Short: "Writes the man pages", Hidden: true, Args: cobra.ExactArgs(1),
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if err := manual.WriteAll(args[0], cmd.Root()); err != nil {
				return cli.Fail(cli.ExitIO, err)
			}
			return p.printDone("")
		}),
	}
}

// worksInParallel reports whether a command can keep several CPUs busy. The goroutines of the other
// commands mostly take turns, and waking a second thread for each turn adds a quarter to their CPU time.
func worksInParallel(cmd *cobra.Command) bool {
	for cmd.HasParent() && cmd.Parent().HasParent() {
		cmd = cmd.Parent()
	}
	return slices.Contains([]string{"check", "diff", "import", "make-mirror", "ui"}, cmd.Name())
}

// intendedCommand returns kvctl's name for a command if err rejects the name that other tools use.
// cobra would suggest commands that are merely spelled alike.
func intendedCommand(err error) (typed, meant string) {
	for typed, meant := range map[string]string{"rm": "del", "delete": "del", "list": "ls", "set": "put", "health": "endpoint health"} {
		if err != nil && strings.HasPrefix(err.Error(), fmt.Sprintf("unknown command %q", typed)) {
			return typed, meant
		}
	}
	return "", ""
}

// report prints a command's error and hint, and returns the exit code.
func (p *program) report(err error) int {
	if err == nil {
		return 0
	}
	e := cli.AsError(err)
	if errors.Is(err, context.Canceled) { // only a signal cancels a command
		e = &cli.Error{Code: cli.ExitInterrupted, Err: errors.New("interrupted")}
	}
	if expiry := p.silencedWarning.CertificateExpiry(); expiry != "" && !p.terminal && !doctor.Unverified.In(e.Error()) {
		p.warnf("Warning: a server's %s\n", expiry) // On a terminal, the hint names it.
	}
	if advised, ok := errors.AsType[*remedy.Error](e.Err); ok {
		p.warnf("Error: %s; %s\n", e.Err, p.say(advised.Remedy))
	} else if e.Err != nil {
		p.warnf("Error: %s\n", e.Err)
	}
	p.printHint(e.Hint)
	return e.Code
}

// getenv returns the value of an environment variable, or "" if it is not set.
func (p *program) getenv(name string) string {
	for _, pair := range p.environ {
		if value, ok := strings.CutPrefix(pair, name+"="); ok {
			return value
		}
	}
	return ""
}

// runner returns a runner whose child processes inherit the program's environment and streams.
func (p *program) runner() subprocess.Runner {
	return subprocess.Runner{Environ: p.environ, In: p.in, Out: p.out, Errs: p.errs}
}

// command is the implementation of one subcommand.
type command func(p *program, cmd *cobra.Command, args []string) error

// run adapts a command to cobra. It stores the error instead of returning it, because cobra prints
// errors and usage differently from etcdctl.
func (p *program) run(c command) func(*cobra.Command, []string) {
	return func(cmd *cobra.Command, args []string) {
		p.noteConnection(cmd.InheritedFlags())
		p.isJSON = !p.etcdctl && p.requestedFormat(cmd) == "json"
		p.outcome = c(p, cmd, args)
	}
}

// These are the command groups in the help output.
const (
	groupKV      = "kv"
	groupCluster = "cluster maintenance"
	groupLocks   = "concurrency"
	groupAuth    = "authentication"
	groupUtility = "utility"
)

// namedCommand pairs a top-level command's name with its constructor, so that a command can be
// found without building it.
type namedCommand struct {
	name    string
	command func(p *program) *cobra.Command
}

func allCommands() []namedCommand {
	return []namedCommand{
		{"get", newGetCommand},
		{"put", newPutCommand},
		{"del", newDelCommand},
		{"ls", newLsCommand},
		{"find", newFindCommand},
		{"history", newHistoryCommand},
		{"edit", newEditCommand},
		{"export", newExportCommand},
		{"import", newImportCommand},
		{"diff", newDiffCommand},
		{"txn", newTxnCommand},
		{"watch", newWatchCommand},
		{"lease", newLeaseCommand},
		{"compaction", newCompactionCommand},
		{"endpoint", newEndpointCommand},
		{"member", newMemberCommand},
		{"alarm", newAlarmCommand},
		{"defrag", newDefragCommand},
		{"move-leader", newMoveLeaderCommand},
		{"downgrade", newDowngradeCommand},
		{"snapshot", newSnapshotCommand},
		{"lock", newLockCommand},
		{"locks", newLocksCommand},
		{"elect", newElectCommand},
		{"auth", newAuthCommand},
		{"user", newUserCommand},
		{"role", newRoleCommand},
		{"client-certificate", newClientCertificateCommand},
		{"cluster", newClusterCommand},
		{"status", newStatusCommand},
		{"doctor", newDoctorCommand},
		{"ui", newUICommand},
		{"top", newTopCommand},
		{"support", newSupportCommand},
		{"make-mirror", newMirrorCommand},
		{"check", newCheckCommand},
		{"version", newVersionCommand},
		{"completion", newCompletionCommand},
		{"options", newOptionsCommand},
	}
}

// commandOf returns the first argument after any flags of the form --name=value, if it is the full name of a
// top-level command. Otherwise it returns "", and the full command tree is needed to resolve abbreviations or print help.
func commandOf(args []string) string {
	for len(args) > 0 && strings.HasPrefix(args[0], "--") && strings.Contains(args[0], "=") {
		args = args[1:]
	}
	for _, c := range allCommands() {
		if len(args) > 0 && c.name == args[0] && c.name != "completion" { // completion scripts describe all commands
			return c.name
		}
	}
	return ""
}

// newRootCommand builds the command tree. If only is not empty, it builds only that top-level
// command, which shortens startup.
func newRootCommand(p *program, only string) *cobra.Command {
	root := &cobra.Command{
		Use:   "kvctl",
		Short: "kvctl is the command-line client for kvd.",
		Long: `kvctl is the command-line client for kvd. It also works with any other server that
implements the etcd v3 API.

Every global flag except --context has an environment variable. For example, --command-timeout
is read from KVCTL_COMMAND_TIMEOUT or, if that is not set, from ETCDCTL_COMMAND_TIMEOUT.
`,
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	p.globals.bind(root)
	root.AddGroup(
		&cobra.Group{ID: groupKV, Title: "Key-value commands"},
		&cobra.Group{ID: groupCluster, Title: "Cluster maintenance commands"},
		&cobra.Group{ID: groupLocks, Title: "Concurrency commands"},
		&cobra.Group{ID: groupAuth, Title: "Authentication commands"},
		&cobra.Group{ID: groupUtility, Title: "Utility commands"},
	)
	for _, c := range allCommands() {
		if only == "" || c.name == only {
			root.AddCommand(c.command(p))
		}
	}
	p.addCompletions(root, only)
	root.CompletionOptions.DisableDefaultCmd = true // replaced by newCompletionCommand
	root.SetHelpCommandGroupID(groupUtility)

	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if !p.terminal { // scripts get etcdctl's exact message
			return err
		}
		return suggestFlag(cmd, err)
	})
	root.Flags().BoolP("help", "h", false, "help for kvctl")
	_ = root.Flags().MarkHidden("help") // fails only for an unknown flag
	help := root.HelpFunc()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		help(cmd, args)
		fmt.Fprintln(cmd.OutOrStdout(), `Use "kvctl options" for a list of global command-line options (applies to all commands).`)
	})
	return root
}
