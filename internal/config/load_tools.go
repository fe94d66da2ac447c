package config

import (
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/systemd"
)

// LoadForTools is like Load, but for a command that an administrator runs outside the service and
// therefore without its systemd environment. It assumes the directories of the packaged units and
// leaves credential paths unresolved.
func LoadForTools(args, environ []string, readFile func(string) ([]byte, error)) (*Config, error) {
	return load(args, environ, readFile, defaultHost, true)
}

// unitDataDir returns the packaged unit that reads file (kvd.service or an instance of
// kvd@.service) and that unit's state directory.
func unitDataDir(file string) (unit, dir string) {
	const configurations, states = "/etc/kvd", "/var/lib/kvd"
	name, ok := strings.CutSuffix(filepath.Base(file), ".toml")
	switch {
	case !ok || filepath.Dir(file) != configurations:
		return "", ""
	case file == DefaultFile:
		return "kvd.service", states
	}
	return "kvd@" + name + ".service", filepath.Join(states, name)
}

// UnitDirectories returns the default data directory of the packaged unit that reads file, and the
// directory of that unit's record. Both are empty if no packaged unit reads the file.
func UnitDirectories(file string) (data, record string) {
	_, data = unitDataDir(file)
	return data, strings.Replace(data, "/kvd", "/kvd-rejoin", 1)
}

// unitRuntimeDir returns the runtime directory of the unit that unitDataDir finds.
func unitRuntimeDir(file string) (unit, dir string) {
	unit, data := unitDataDir(file)
	switch unit {
	case "":
		return "", ""
	case "kvd.service":
		return unit, "/run/kvd"
	}
	return unit, "/run/kvd-" + filepath.Base(data)
}

// credential resolves a path that may refer to a systemd credential. Credentials exist only inside
// a unit, so for a tool that runs elsewhere it warns and returns the path unchanged.
func (l *loader) credential(option, path string) (string, error) {
	if l.forTool && l.getenv("CREDENTIALS_DIRECTORY") != "" && filepath.Dir(filepath.Dir(path)) == "/run/credentials" {
		path = "credential:" + filepath.Base(path) // the check runs in another unit, which has the same credentials
	}
	file, err := systemd.CredentialPath(path, l.getenv)
	if !l.forTool || l.getenv("CREDENTIALS_DIRECTORY") != "" {
		return file, err
	}
	if _, err := systemd.CredentialPath(path, func(string) string { return "/" }); err != nil {
		return path, err
	}
	if file != path {
		l.config.warn("%s is %s, which only the service can read, so it was not checked", option, path)
	}
	return path, nil
}

// tokenCredentials resolves the key paths in the value of auth-token.
func (l *loader) tokenCredentials(value string) (string, error) {
	parts := strings.Split(value, ",")
	for i, part := range parts {
		name, path, ok := strings.Cut(part, "=")
		if !ok || name != "pub-key" && name != "priv-key" {
			continue
		}
		file, err := l.credential("auth-token, "+name+",", path)
		if err != nil {
			return value, err
		}
		parts[i] = name + "=" + file
	}
	return strings.Join(parts, ","), nil
}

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
