package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/provision/units"
	"kvd/internal/systemd"
)

// generatorName is the name of the link to this binary in systemd's generator directory.
const generatorName = "kvd-generator"

const systemdUsage = `Provides helper commands that kvd's systemd units and package scripts call. You
do not normally run them. To check a service, run "kvd config check --unit".

Usage:
  kvd systemd generate DIR
  kvd systemd sync-sockets UNIT
  kvd systemd after-stop UNIT
  kvd systemd check UNIT [flags]
  kvd systemd check-reload
  kvd systemd serve

Available Commands:
  after-stop     Closes the sockets if the service is going to stay stopped
  check          Checks the configuration and the running member's data
  check-reload   Fails if the process $MAINPID cannot load its configuration
                 or its TLS files
  generate       Writes the socket units' addresses from /etc/kvd/*.toml, and
                 the services' hooks, to DIR
  serve          Checks or restarts a member's systemd unit when the member
                 asks; reads the request from a socket on standard input
  sync-sockets   Before a start, reopens sockets whose addresses have changed
`

func runSystemd(args []string, out, errs io.Writer) int {
	ctx := context.Background()
	command, service, err := parseSystemdArgs(args)
	switch {
	case isHelp(command), slices.Contains(args, "--help"):
		fmt.Fprint(out, systemdUsage)
		return 0
	case err != nil:
		fmt.Fprintf(errs, "Error: %v\n%s", err, systemdUsage)
		return cli.ExitBadArgs
	case command == "check":
		return checkAsService(ctx, service, args[2:], out)
	case command == "serve":
		err = units.Serve(ctx, os.Stdin)
	case command == "generate":
		err = generateUnits(args[1])
	case command == "after-stop":
		if err = units.RequestAfterStop(ctx); errors.Is(err, units.ErrNoResponse) {
			fmt.Fprintln(out, "the socket units were not closed, which is normal if the host is shutting down:", err)
			return 0
		}
	case command == "check-reload":
		err = checkReload(ctx, out)
	default:
		var reopened []string
		if reopened, err = service.SyncSockets(ctx); err == nil && reopened != nil {
			fmt.Fprintf(out, "reopened %s on the configured addresses\n", strings.Join(reopened, " and "))
		}
	}
	if err != nil {
		fmt.Fprintln(errs, "Error:", err)
		return cli.ExitError
	}
	return 0
}

// checkReload returns an error if the service's main process is known to reject its configuration or TLS files.
func checkReload(ctx context.Context, out io.Writer) error {
	c, err := units.CheckReload(os.Getenv("MAINPID"))
	if errors.Is(err, units.ErrUnknownProcess) {
		fmt.Fprintln(out, "the result of the reload is unknown, because the main process is hidden or is not kvd; "+
			"see the member's log")
		return nil
	}
	if err != nil {
		return err
	}
	reason, err := daemon.RejectedTLSFiles(ctx, c)
	if err != nil {
		fmt.Fprintf(out, "could not check the TLS files through the local socket: %v; see the member's log\n", err)
	}
	if reason != "" {
		return errors.New(strings.TrimSpace(reason))
	}
	return nil
}

// parseSystemdArgs returns the subcommand and, if it takes one, its service.
func parseSystemdArgs(args []string) (command string, service units.Service, err error) {
	if len(args) > 0 {
		command = args[0]
	}
	switch {
	case (command == "serve" || command == "check-reload") && len(args) == 1, command == "generate" && len(args) == 2:
	case command == "check" && len(args) >= 2, (command == "sync-sockets" || command == "after-stop") && len(args) == 2:
		service, err = units.ParseService(args[1])
	default:
		err = errors.New("kvd systemd takes one of these commands and its arguments")
	}
	return command, service, err
}

func generateUnits(dir string) error {
	binary, err := os.Executable()
	if err != nil {
		return err
	}
	err = units.Generate(dir, binary)
	if err != nil {
		systemd.LogToKernel(generatorName, err.Error())
	}
	return err
}

// checkAsService runs "kvd config check" in a process that systemd has started with the service's
// user, environment and credentials.
func checkAsService(ctx context.Context, service units.Service, flags []string, out io.Writer) int {
	text, status := config.Check(flags, os.Environ(), bounded.ReadConfig, func(c *config.Config) config.Errors {
		_, err := load(flags) // Unlike a tool, the daemon rejects a credential that the unit does not pass.
		if errs, ok := errors.AsType[config.Errors](err); ok {
			return errs
		}
		return slices.Concat(daemon.ValidateAsService(ctx, c), service.CheckSockets(ctx, c, nil),
			service.CheckAddresses(ctx, daemon.AtCurrentAddress(c)))
	})
	fmt.Fprint(out, text)
	return status
}

// runUnitCheck runs "kvd config check --unit[=NAME]".
func runUnitCheck(args []string, out, errs io.Writer) int {
	name := "kvd"
	if _, value, ok := strings.Cut(args[0], "="); ok {
		name, args = value, args[1:]
	} else if args = args[1:]; len(args) > 0 && !strings.HasPrefix(args[0], "-") {
		name, args = args[0], args[1:]
	}
	service, err := units.ParseService(name)
	switch {
	case len(args) > 0:
		err = errors.New("--unit takes the flags from the unit, and cannot be combined with other flags")
	case err == nil && os.Geteuid() != 0:
		err = errors.New("--unit starts a temporary unit: run the command as root (sudo)")
	case err == nil:
		ctx, cancel := cli.InterruptContext() // An interrupted check must still remove its unit.
		defer cancel()
		var text string
		text, err = service.Check(ctx)
		fmt.Fprint(out, text)
	}
	if err == nil {
		return 0
	}
	if !errors.Is(err, units.ErrRejected) {
		fmt.Fprintln(errs, "Error:", err)
	}
	return config.ExitStatus
}
