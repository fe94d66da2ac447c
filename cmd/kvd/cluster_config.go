package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/atomicfile"
	"kvd/internal/config"
)

// The comments above what the commands write into a configuration. "kvd cluster reset" finds it by them.
const (
	writtenBy       = `Written by "kvd cluster`
	createdComment  = writtenBy + ` create".`
	joinedComment   = writtenBy + ` join".`
	replacedComment = writtenBy + `"; what these lines replace is a comment above.`
	foundedComment  = `There is a cluster: without its data this member founds no other one.`
)

// readConfigFile returns the text of a configuration. That of an instance of the service need not be there yet.
func readConfigFile(path string) ([]byte, error) {
	text, err := os.ReadFile(path)
	if _, missing := os.Stat(filepath.Dir(path)); errors.Is(err, fs.ErrNotExist) && isPackaged(path) && missing == nil {
		return nil, nil
	}
	return text, err
}

// loadConfig reads a configuration as the service would if its file had a text.
func loadConfig(path string, text []byte, unreadable error) (*config.Config, error) {
	environ := slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, tokenVariable+"=") })
	return config.LoadForTools([]string{"--config-file=" + path}, environ, func(string) ([]byte, error) { return text, unreadable })
}

// rewriteConfig changes a configuration, if it is still valid then, and returns it.
func rewriteConfig(file string, edit func(before []byte) []byte) (*config.Config, error) {
	path, err := filepath.EvalSymlinks(file)
	if errors.Is(err, fs.ErrNotExist) {
		path, err = file, nil
	}
	if err != nil {
		return nil, err
	}
	before, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	after := edit(before)
	c, err := loadConfig(file, after, nil)
	if err != nil {
		return nil, fmt.Errorf("with the change the configuration is at fault, so it is not made: %w", err)
	}
	return c, replaceFile(path, after)
}

// replaceFile puts a file in the place of another, with its mode and owner. A new one is
// the group's of its directory, which the service reads it by.
func replaceFile(path string, text []byte) error {
	mode := fs.FileMode(0o640)
	info, err := os.Stat(path)
	if err == nil {
		mode = info.Mode().Perm()
	} else if info, err = os.Stat(filepath.Dir(path)); err != nil {
		return err
	}
	o := atomicfile.Options{Mode: mode}
	if os.Geteuid() == 0 {
		o.Owner = new(atomicfile.OwnerOf(info))
	}
	return atomicfile.Write(path, text, o)
}

// withoutClusterLines returns a configuration without what the commands have written into it, and those
// settings. What somebody has put right behind them stays.
func withoutClusterLines(text []byte) (rest []byte, removed []string) {
	var kept []string
	written := false
	for line := range strings.Lines(string(text)) {
		name, _, _ := strings.Cut(strings.TrimPrefix(line, "# "), " = ")
		switch {
		case strings.HasPrefix(line, "# "+writtenBy), strings.HasPrefix(line, "# "+foundedComment):
			if written = true; len(kept) > 0 && kept[len(kept)-1] == "\n" {
				kept = kept[:len(kept)-1]
			}
		case written && isClusterOption(name):
			if !strings.HasPrefix(line, "#") {
				removed = append(removed, strings.TrimSpace(line))
			}
		default:
			written = written && strings.TrimSpace(line) != ""
			kept = append(kept, line)
		}
	}
	return []byte(strings.Join(kept, "")), removed
}

// isClusterOption reports whether the commands write an option.
func isClusterOption(name string) bool {
	return slices.Contains([]string{
		"name", "listen-peer-urls", "initial-advertise-peer-urls", "listen-client-urls", "advertise-client-urls",
		"cert-file", "key-file", "trusted-ca-file", "client-cert-auth",
		"peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-client-cert-auth", "peer-cert-allowed-hostname",
		"initial-cluster-token", "initial-cluster-state", retentionOption, modeOption,
	}, name)
}
