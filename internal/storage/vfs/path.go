package vfs

import (
	"errors"
	"os"
	"path/filepath"
)

// Glob returns the sorted paths of the files that match the last element of pattern. Unlike
// filepath.Glob it takes the directory literally, because its name may contain brackets.
func Glob(pattern string) (found []string, err error) {
	dir := filepath.Dir(pattern)
	last := filepath.Base(pattern)
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		fits, err := filepath.Match(last, e.Name())
		if err != nil {
			return nil, err
		}
		if fits {
			found = append(found, filepath.Join(dir, e.Name()))
		}
	}
	return found, nil
}

// Exists reports whether a path leads to a file or directory. It follows symbolic links, and returns
// false if the path cannot be examined.
func Exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
