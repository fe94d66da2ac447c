package bootstrap

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/datadir"
	"kvd/internal/vfs"
	"kvd/internal/wal"
)

// makeDirs makes the directories that are missing and looks whether all of them
// can be written to. The log's own is made with the log, and may be a disk below a
// directory of root's if it is there.
func (p Paths) makeDirs(log *slog.Logger) error {
	p.warnOfModesAndStrangeFiles(log)
	dirs := []string{p.Data, p.Member, p.Snap, p.Own}
	if _, err := os.Stat(p.Log); errors.Is(err, os.ErrNotExist) {
		dirs = append(dirs, filepath.Dir(p.Log))
	}
	for _, dir := range dirs {
		if err := datadir.MkdirAllOwn(dir); err != nil {
			return fmt.Errorf("make the data directory: %w", err)
		}
		if err := datadir.CheckWritable(dir); err != nil {
			return err
		}
	}
	if _, err := os.Stat(p.Log); err == nil {
		return datadir.CheckWritable(p.Log)
	}
	return nil
}

// warnOfModesAndStrangeFiles warns of what is odd about directories that exist.
func (p Paths) warnOfModesAndStrangeFiles(log *slog.Logger) {
	for _, dir := range []string{p.Data, p.Member} {
		info, err := os.Stat(dir)
		if err == nil && info.Mode().Perm() != datadir.Mode {
			log.Warn("check file permission", "error", fmt.Errorf(
				"directory %q has mode %s; with %s nobody else can read the data", dir, info.Mode().Perm(), os.FileMode(datadir.Mode)))
		}
	}
	entries, err := os.ReadDir(p.Data)
	if err != nil {
		return // it is about to be made, or to be refused
	}
	for _, e := range entries {
		switch name := e.Name(); {
		case slices.Contains([]string{"member", "proxy", "fixtures", "lost+found", "authority", "tls", RejoinFile}, name), strings.HasPrefix(name, AsidePrefix):
		default:
			log.Warn("found invalid file under data directory", "filename", e.Name(), "data-dir", p.Data)
		}
	}
}

// hasLog reports whether there is a log in dir. A directory that cannot be read
// may hold one.
func hasLog(dir string) (bool, error) {
	if _, err := os.ReadDir(dir); err != nil && !errors.Is(err, os.ErrNotExist) {
		return false, fmt.Errorf("look for the log: %w", err)
	}
	return wal.Exists(dir), nil
}

// removeTemp removes what was being written when an earlier process died: a database
// that was being made, or received from another member.
func (p Paths) removeTemp() error {
	left, err := vfs.Glob(filepath.Join(p.Snap, tempPrefix+"*"))
	if err != nil {
		return err
	}
	for _, path := range left {
		if err := os.Remove(path); err != nil {
			return fmt.Errorf("remove a left-over file: %w", err)
		}
	}
	return nil
}

// tempPrefix begins the names of files in the snapshot directory that are not
// whole yet; etcd removes them, too.
const tempPrefix = "tmp"
