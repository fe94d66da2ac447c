package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/units"
)

const configUsage = `usage:
  kvd config check [flags]      says what is wrong with the configuration; status 78 if anything is
  kvd config check --unit [kvd@NAME]
                                checks with the service's own user, flags, environment and credentials,
                                and checks the running member's data against the limits; needs root
  kvd config explain [flags]    shows every effective value and where it came from

The flags are those of the daemon; see kvd --help.
`

// configuredWALDir returns the wal-dir of the service that has a data directory: kvd.service, or the
// instance of that name. A configuration that cannot be read has none; its start refuses a log that does not fit.
func configuredWALDir(dataDir string, environ []string, read config.ReadFile) string {
	instance := filepath.Join(filepath.Dir(config.DefaultFile), filepath.Base(dataDir)+".toml")
	for _, args := range [][]string{nil, {"--config-file=" + instance}} {
		if c, err := config.LoadForTools(args, environ, read); err == nil && sameDirectory(c.Member.DataDir, dataDir) {
			return c.Member.WALDir
		}
	}
	return ""
}

// sameDirectory reports whether two paths name one directory, which need not exist.
func sameDirectory(a, b string) bool {
	resolve := func(path string) string {
		if real, err := filepath.EvalSymlinks(path); err == nil {
			path = real
		}
		if absolute, err := filepath.Abs(path); err == nil {
			path = absolute
		}
		return path
	}
	return resolve(a) == resolve(b)
}

func runConfig(args []string, out, errs io.Writer) int {
	show := map[string]func([]string, []string, config.ReadFile) (string, int){
		"check": func(args, environ []string, read config.ReadFile) (string, int) {
			return config.Check(args, environ, read, func(c *config.Config) config.Faults {
				return append(daemon.Examine(c), checkSockets(c)...)
			})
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
	if slices.Contains(args, "--help") {
		fmt.Fprint(out, configUsage+"\n") // the daemon's flags follow
	}
	text, status := show[args[0]](args[1:], os.Environ(), os.ReadFile)
	fmt.Fprint(out, text)
	return status
}

func isHelp(arg string) bool { return arg == "help" || arg == "--help" || arg == "-h" }

// checkSockets returns the mismatches between a configuration and the sockets of the service that reads it.
func checkSockets(c *config.Config) config.Faults {
	service, packaged := units.ServiceOf(c.File)
	if !packaged {
		return nil
	}
	return service.CheckSockets(context.Background(), c, nil)
}

// environWithout returns the environment without a variable that is no option of the daemon.
func environWithout(name string) []string {
	return slices.DeleteFunc(os.Environ(), func(pair string) bool { return strings.HasPrefix(pair, name+"=") })
}
