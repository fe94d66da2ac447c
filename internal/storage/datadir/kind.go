package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

// Kind describes the contents of a data directory.
type Kind int

// The kinds of data directories.
const (
	Empty Kind = iota
	Member
	Proxy
)

// Identify determines the kind of a data directory. A directory that does not exist is Empty.
func Identify(dir string) (Kind, error) {
	isMember, err := isDir(filepath.Join(dir, "member"))
	if err != nil {
		return Empty, err
	}
	isProxy, err := isDir(filepath.Join(dir, "proxy"))
	if err != nil {
		return Empty, err
	}
	switch {
	case isMember && isProxy:
		return Empty, fmt.Errorf("invalid data directory %s: both member and proxy directories exist; move the unused one elsewhere", dir)
	case isMember:
		return Member, nil
	case isProxy:
		return Proxy, nil
	}
	return Empty, nil
}

func isDir(path string) (bool, error) {
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) {
		return false, CheckLinks(path)
	}
	if err != nil {
		return false, fmt.Errorf("inspect the data directory: %w", err)
	}
	if !info.IsDir() {
		return false, fmt.Errorf("inspect the data directory: %s is not a directory", path)
	}
	return true, nil
}
