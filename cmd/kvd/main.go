// Command kvd runs one member of a key-value store that implements the etcd v3 API. Its subcommands
// set up a host and work on backups, snapshots and a member's files.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"kvd"
	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/base/terminal"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/logging"
	"kvd/internal/provision/units"
	"kvd/internal/state/member"
	"kvd/internal/systemd"
)

// version and commit are set by the linker; see kvd.Release.
var version, commit string

func main() {
	out := terminal.OutputFor(os.Stdout)
	errs := terminal.OutputFor(os.Stderr)
	status := runAs(filepath.Base(os.Args[0]), os.Args[1:], out, errs)
	terminal.Flush(out)
	terminal.Flush(errs)
	os.Exit(status)
}

// runAs runs the program that the binary's name selects, and returns the exit code.
func runAs(name string, args []string, out, errs io.Writer) int {
	switch {
	case name == "etcd":
		return runEtcd(args, out, errs)
	case name == "etcdutl":
		return runEtcdutl(args, out, errs)
	case name == generatorName && len(args) > 0:
		args = []string{"systemd", "generate", args[0]} // systemd passes the directory for normal priority first.
	}
	return run(args, out, errs)
}

// run runs the subcommand that args name, or the daemon if they name none. It returns the exit
// code.
func run(args []string, out, errs io.Writer) int {
	if len(args) > 0 && args[0] == helpAllFlag {
		return printFullUsage(out)
	}
	t := newTool(out, errs)
	ordered := moveSubcommandToFront(t, args)
	if len(ordered) > 0 && isSubcommand(ordered[0]) {
		return t.execute(ordered)
	}
	return runDaemon(frontend{load, printUsage, printVersion}, args, out, errs)
}

// rawCommand is a subcommand that parses its own arguments and returns its exit code.
type rawCommand func(args []string, out, errs io.Writer) int

func (t *tool) runVersion(args []string, out, errs io.Writer) int {
	if len(args) > 0 && args[0] != "--help" && args[0] != "-h" {
		fmt.Fprintf(errs, "Error: kvd version takes no arguments, but got %q\n", args[0])
		return cli.ExitBadArgs
	}
	if t.format != "json" {
		return printVersion(out)
	}
	version, commit := kvd.Release(version, commit)
	t.outcome = t.writeJSON(cli.Version{Version: version, Commit: commit, Etcd: member.EtcdVersion})
	return 0
}

// runHelp prints the help of the subcommand that args name, or kvd's own help.
func runHelp(args []string, out, errs io.Writer) int {
	switch {
	case len(args) == 0 || args[0] == "help" || strings.HasPrefix(args[0], "-"):
		return printUsage(out)
	case isSubcommand(args[0]):
		return newTool(out, errs).execute(append(args, "--help"))
	}
	hint := cli.Redirect("kvd", args, terminal.WritesToTerminal(errs))
	if hint == "" {
		hint = fmt.Sprintf("the argument %q is not a command; \"kvd help\" lists the commands", args[0])
	}
	fmt.Fprintf(errs, "Error: %s\n", hint)
	return cli.ExitBadArgs
}

func printVersion(out io.Writer) int {
	version, commit := kvd.Release(version, commit)
	fmt.Fprintf(out, "kvd Version: %s\nGit SHA: %s\nGo Version: %s\nGo OS/Arch: %s/%s\netcd API: %s\n",
		version, commit, runtime.Version(), runtime.GOOS, runtime.GOARCH, member.EtcdVersion)
	return 0
}

// load reads the configuration of this process.
func load(args []string) (*config.Config, error) {
	return config.Load(args, os.Environ(), bounded.ReadConfig)
}

// logConfigError reports why the configuration was rejected. Under systemd, it always logs to the
// journal, with a MESSAGE_ID.
func logConfigError(err error, errs io.Writer) {
	if systemd.UnderJournal() {
		if journal, failed := systemd.NewJournal("", slog.LevelInfo); failed == nil {
			slog.New(journal).Error(err.Error(), systemd.Message(systemd.MessageConfig))
			journal.Close() //nolint:errcheck // the process is exiting
			return
		}
	}
	fmt.Fprintln(errs, err)
}

// frontend holds the parts of the daemon that depend on whether it was invoked as kvd or as etcd.
type frontend struct {
	load         func(args []string) (*config.Config, error)
	printUsage   func(out io.Writer) int
	printVersion func(out io.Writer) int
}

// runDaemon runs a member until a signal stops it. The first SIGTERM or SIGINT starts a graceful
// shutdown, and a second one exits immediately. SIGHUP reloads the configuration, and SIGUSR1
// requests a coordinated restart.
func runDaemon(f frontend, args []string, out, errs io.Writer) int {
	c, err := f.load(args)
	switch {
	case errors.Is(err, config.ErrHelp):
		return f.printUsage(out)
	case errors.Is(err, config.ErrVersion):
		return f.printVersion(out)
	case err != nil:
		// For a kvctl command, one hint is more useful than an error for each flag.
		if hint := cli.Redirect("kvd", args, terminal.WritesToTerminal(errs)); hint != "" {
			err = errors.New("Error: " + hint)
		}
		logConfigError(err, errs)
		return config.ExitStatus
	}
	log, err := daemon.OpenLog(c.Log)
	if err != nil {
		fmt.Fprintln(errs, "kvd:", err)
		return 1
	}
	defer log.Close() //nolint:errcheck // there is no logger left to report the error
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	s := watchSignals(log, cancel, func() daemon.Reload {
		log.Reopen()
		again, err := f.load(args)
		return daemon.Reload{Config: again, Err: err}
	})
	defer s.release()
	version, commit := kvd.Release(version, commit)
	log.Info("starting kvd", "version", version, "commit", commit, "etcd-version", member.EtcdVersion, "config-file", c.File)
	notifier := systemd.NewNotifier()
	defer units.ExtendDefaultTimeout(ctx, notifier)()
	warnings, err := units.CheckInherited(ctx)
	if err != nil {
		return reportExit(ctx, fmt.Errorf("check the inherited sockets: %w", &daemon.ConfigError{Err: err}), log, errs)
	}
	c.Warnings = append(c.Warnings, warnings...)
	err = daemon.Run(ctx, daemon.Inputs{
		Config: c, Logger: log, Version: version, Commit: commit, Notifier: notifier,
		Reload: s.reload, RestartRequests: s.restart, CheckUnit: units.RequestCheck, RestartUnit: units.RequestRestart,
		LoadConfig: func() (*config.Config, error) { return f.load(args) }, UnitVerdict: units.RequestVerdict,
		VerifyBackup: verifyBackupArgs,
	})
	return reportExit(ctx, err, log, errs)
}

// reportExit logs why the daemon has stopped and returns its exit status. If the daemon needs a
// restart and has no service manager, reportExit replaces the process instead.
func reportExit(ctx context.Context, err error, log *logging.Logger, errs io.Writer) int {
	var invalid *daemon.ConfigError
	var removed *daemon.RemovedError
	switch {
	case errors.Is(err, daemon.ErrRestart):
		log.Error("restarting, so that auto-rejoin can replace the member",
			systemd.Message(systemd.MessageSelfHealing), slog.Any("error", err))
		if !systemd.NewNotifier().Supervised() && ctx.Err() == nil {
			fmt.Fprintln(errs, "kvd:", errors.Join(log.Close(), daemon.Reexec()))
		}
		return 1
	case errors.As(err, &removed):
		log.Error("exiting: this member was removed from the cluster; do not restart it with this data directory",
			systemd.Message(systemd.MessageRemoved), slog.Any("error", err))
		return config.ExitStatus
	case errors.As(err, &invalid):
		log.Error("exiting: the configuration cannot be used", systemd.Message(systemd.MessageConfig), slog.Any("error", err))
		return config.ExitStatus
	case daemon.MustReplace(err):
		log.Error("exiting: the member must be replaced", systemd.Message(systemd.MessageMustReplace), slog.Any("error", err))
		return daemon.ExitReplace
	case err != nil:
		log.Error("exiting because of an error", systemd.Message(systemd.MessageExited), slog.Any("error", err))
		return 1
	}
	return 0
}
