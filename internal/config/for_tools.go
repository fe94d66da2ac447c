package config

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// WALDirOf returns the wal-dir of the service that uses dataDir: either kvd.service or the instance
// named after the directory. It returns "" if no readable configuration matches. That is safe,
// because a member does not start with a WAL that does not match its database.
func WALDirOf(dataDir string, environ []string, read ReadFile) string {
	if c := OfDataDir(dataDir, environ, read); c != nil {
		return c.Member.WALDir
	}
	return ""
}

// OfDataDir returns the configuration of the service that uses dataDir, or nil if no readable
// configuration matches.
func OfDataDir(dataDir string, environ []string, read ReadFile) *Config {
	instance := filepath.Join(filepath.Dir(DefaultFile), filepath.Base(dataDir)+".toml")
	for _, args := range [][]string{nil, {"--config-file=" + instance}} {
		if c, err := LoadForTools(args, environ, read); err == nil && sameDirectory(c.Member.DataDir, dataDir) {
			return c
		}
	}
	return nil
}

// sameDirectory reports whether two paths refer to the same directory, which need not exist.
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

// EnvironWithout returns the environment without one variable. A tool uses it to hide its own KVD_
// variable, which the loader would reject as an unknown option.
func EnvironWithout(name string) []string {
	return slices.DeleteFunc(os.Environ(), func(pair string) bool { return strings.HasPrefix(pair, name+"=") })
}
