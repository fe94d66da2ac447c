package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/config"
	"kvd/internal/daemon"
)

const configUsage = `usage:
  kvd config check [flags]      says what is wrong with the configuration; status 78 if anything is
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
			return config.Check(args, environ, read, daemon.Examine)
		},
		"explain": config.Explain,
	}
	if len(args) > 0 && (args[0] == "help" || args[0] == "--help" || args[0] == "-h") {
		fmt.Fprint(out, configUsage)
		return 0
	}
	if len(args) == 0 || show[args[0]] == nil {
		fmt.Fprint(errs, configUsage)
		return config.ExitStatus
	}
	text, status := show[args[0]](args[1:], os.Environ(), os.ReadFile)
	fmt.Fprint(out, text)
	return status
}

// environWithout returns the environment without a variable that is no option of the daemon.
func environWithout(name string) []string {
	return slices.DeleteFunc(os.Environ(), func(pair string) bool { return strings.HasPrefix(pair, name+"=") })
}
