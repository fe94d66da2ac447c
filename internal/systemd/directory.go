package systemd

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
)

// credentialPrefix marks a path that names a credential instead of a file.
const credentialPrefix = "credential:"

// ErrNoCredentials means that the unit passes no credentials at all.
var ErrNoCredentials = errors.New("CREDENTIALS_DIRECTORY is not set; " +
	"pass the credential with LoadCredential= in the unit, which requires systemd 247 or later")

// CredentialPath resolves a path of the form "credential:NAME" to the credential's file, and
// returns any other path unchanged. It does not check that the file exists. getenv is os.Getenv
// except in tests.
func CredentialPath(path string, getenv func(string) string) (string, error) {
	name, ok := strings.CutPrefix(path, credentialPrefix)
	if !ok {
		return path, nil
	}
	if name == "" || name == "." || name == ".." || strings.ContainsAny(name, "/\x00") {
		return "", fmt.Errorf("credential %q: invalid name; it must be a single path component", name)
	}
	dir := getenv("CREDENTIALS_DIRECTORY")
	if dir == "" {
		return "", fmt.Errorf("credential %q: %w", name, ErrNoCredentials)
	}
	return filepath.Join(dir, name), nil
}

// Directory is a kind of directory that a unit may ask systemd to prepare.
type Directory string

// These are the directories of a unit. Each value is the environment variable that holds the path.
const (
	State   Directory = "STATE_DIRECTORY"
	Runtime Directory = "RUNTIME_DIRECTORY"
)

// recordName is the state directory in which the packaged units keep what must outlive their data.
// An instance has a subdirectory of it.
const recordName = "/kvd-rejoin"

// Paths returns the directories of this kind that systemd has prepared, which it sorts by name.
func (d Directory) Paths(getenv func(string) string) []string {
	return strings.FieldsFunc(getenv(string(d)), func(r rune) bool { return r == ':' })
}

// Path returns the directory that has the name from the packaged unit, because a drop-in may add
// others. For a unit with other names it returns the first directory, or "" if there is none.
func (d Directory) Path(getenv func(string) string) string {
	record := RecordDirectory(getenv)
	_, instance, _ := strings.Cut(record, recordName)
	if d == Runtime {
		instance = strings.Replace(instance, "/", "-", 1)
	}
	paths := slices.DeleteFunc(d.Paths(getenv), func(path string) bool { return path == record })
	named := slices.DeleteFunc(slices.Clone(paths), func(path string) bool { return !strings.HasSuffix(path, "/kvd"+instance) })
	switch {
	case len(named) > 0: // A longer path is nested, such as backups/kvd.
		return slices.MinFunc(named, func(a, b string) int { return len(a) - len(b) })
	case len(paths) > 0:
		return paths[0]
	}
	return ""
}

// RecordDirectory returns the state directory of a packaged unit that lies outside its data, or "" if
// the unit has none.
func RecordDirectory(getenv func(string) string) string {
	for _, path := range State.Paths(getenv) {
		if strings.Contains(path+"/", recordName+"/") {
			return path
		}
	}
	return ""
}
