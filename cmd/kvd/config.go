package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/systemd/units"
)

const configUsage = `Validates the daemon's configuration, or explains where each value comes from.

Usage:
  kvd config check [flags]
  kvd config check --unit [kvd@NAME]
  kvd config explain [flags]

Available Commands:
  check       Reports every error in the configuration; exits with code 78 if
              there is one
  explain     Prints the effective value of every option and its source

Flags:
  -h, --help          help for config
      --json          Print the result as JSON
      --unit [NAME]   With check: use the systemd service's own user, flags,
                      environment and credentials, and also check the running
                      member's data against the configured limits. Requires
                      root, and cannot be combined with other flags

Both commands also accept the daemon's flags; "kvd --help-all" lists them.
`

func runConfig(args []string, out, errs io.Writer) int {
	show := map[string]func([]string, []string, config.ReadFile) (string, int){
		"check": func(args, environ []string, read config.ReadFile) (string, int) {
			return config.Check(args, environ, read, checkHost)
		},
		"explain": config.Explain,
	}
	if len(args) > 0 && isHelp(args[0]) {
		fmt.Fprint(out, configUsage)
		return 0
	}
	if len(args) > 1 && args[0] == "check" && (args[1] == "--unit" || strings.HasPrefix(args[1], "--unit=")) {
		return runUnitCheck(args[1:], out, errs)
	}
	if len(args) == 0 || show[args[0]] == nil {
		fmt.Fprint(errs, configUsage)
		return config.ExitStatus
	}
	if asksForHelp(args[1:]) {
		return printHelp(out, configUsage)
	}
	text, status := show[args[0]](args[1:], os.Environ(), os.ReadFile)
	fmt.Fprint(out, text)
	return status
}

// asksForHelp reports whether the daemon's flags include a help flag. It uses the daemon's parser,
// because a word such as "-h" may also be the value of another flag.
func asksForHelp(flags []string) bool {
	_, err := config.LoadForTools(flags, nil, func(string) ([]byte, error) { return nil, os.ErrNotExist })
	return errors.Is(err, config.ErrHelp)
}

func isHelp(arg string) bool { return arg == "help" || arg == "--help" || arg == "-h" }

// checkHost checks a configuration against this host's files and, if a packaged service reads it,
// against that service's user and socket units.
func checkHost(c *config.Config) config.Errors {
	errs := daemon.Validate(c)
	service, packaged := units.ServiceOf(c.File)
	if !packaged {
		return errs
	}
	if len(errs) == 0 {
		daemon.WarnAboutPermissions(c, service.User())
	}
	return append(errs, service.CheckSockets(context.Background(), c, nil)...)
}
