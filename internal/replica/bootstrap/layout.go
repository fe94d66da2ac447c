package bootstrap

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// makeDirs creates missing directories and checks that all are writable. The WAL directory itself
// is created with the WAL. If it already exists, its parent need not be writable: it may be a mount
// point in a directory owned by root.
func (p Paths) makeDirs(log *slog.Logger) error {
	p.warnOfModesAndUnknownFiles(log)
	dirs := []string{p.Data, p.Member, p.Snap, p.Own}
	if _, err := os.Stat(p.Log); errors.Is(err, os.ErrNotExist) {
		dirs = append(dirs, filepath.Dir(p.Log))
	}
	for _, dir := range dirs {
		if err := datadir.MkdirAllOwn(dir); err != nil {
			return fmt.Errorf("create the data directory: %w", err)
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

// warnOfModesAndUnknownFiles warns about unexpected permissions and files in existing directories.
func (p Paths) warnOfModesAndUnknownFiles(log *slog.Logger) {
	for _, dir := range []string{p.Data, p.Member} {
		info, err := os.Stat(dir)
		if err == nil && info.Mode().Perm() != datadir.Mode {
			log.Warn("check file permission", "error", fmt.Errorf(
				"directory %q has mode %s; use %s so that other users cannot read the data",
				dir, info.Mode().Perm(), os.FileMode(datadir.Mode)))
		}
	}
	entries, err := os.ReadDir(p.Data)
	if err != nil {
		return // the caller creates the directory or reports the error
	}
	known := []string{"member", "proxy", "fixtures", "lost+found", "authority", "tls", RejoinFile, AutoRejoinFile}
	for _, e := range entries {
		if name := e.Name(); !slices.Contains(known, name) && !strings.HasPrefix(name, AsidePrefix) {
			log.Warn("found invalid file under data directory", "filename", name, "data-dir", p.Data)
		}
	}
}

// hasWAL reports whether dir contains a WAL. An unreadable directory is an error, because it might
// contain one.
func hasWAL(dir string) (bool, error) {
	if _, err := os.ReadDir(dir); err != nil && !errors.Is(err, os.ErrNotExist) {
		return false, fmt.Errorf("look for the WAL: %w", err)
	}
	return wal.Exists(dir), nil
}

// removeTemp removes partial databases that an earlier process was creating or receiving when it
// died.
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

// tempPrefix is the name prefix of incomplete files in the snapshot directory. etcd also removes
// such files.
const tempPrefix = "tmp"
