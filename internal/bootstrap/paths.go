package bootstrap

import (
	"cmp"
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

// Paths holds the locations of a member's files, in etcd's layout.
type Paths struct {
	Data     string // the data directory
	Member   string // the member directory inside it
	Snap     string // holds the database and the Raft snapshots
	Database string
	Log      string
	Own      string // holds the files that only kvd uses
	Index    string // the key index saved at shutdown
	// CopyMarker exists while the database is a snapshot that has not been verified.
	CopyMarker string
}

// Paths returns the locations of the member's files.
func (o *Options) Paths() Paths {
	p := Paths{Data: o.DataDir, Member: cmp.Or(o.member, filepath.Join(o.DataDir, "member"))}
	p.Snap = filepath.Join(p.Member, "snap")
	p.Database = filepath.Join(p.Snap, "db")
	p.Own = filepath.Join(p.Member, "kvd")
	p.Index = filepath.Join(p.Own, "index")
	p.CopyMarker = filepath.Join(p.Own, "unverified-copy")
	switch {
	case o.log != "":
		p.Log = o.log
	case o.WALDir == "":
		p.Log = p.defaultWAL()
	default:
		p.Log = filepath.Clean(o.WALDir)
		if real, err := filepath.EvalSymlinks(o.WALDir); err == nil {
			p.Log = real // a new WAL must replace the link's target, not the link
		}
	}
	return p
}

// DropPrivileges calls datadir.DropPrivileges and updates the member's paths accordingly.
func (o *Options) DropPrivileges() error {
	path, inMember, err := datadir.DropPrivileges(o.DataDir)
	if err != nil {
		return err
	}
	o.DataDir = path
	if inMember {
		o.member = "."
	}
	return nil
}

// resolvePaths resolves the WAL's location once, for a caller that will move or replace it. It
// rejects WAL and data paths that datadir.Open would reject.
func (o *Options) resolvePaths() error {
	if dir, err := datadir.Open(o.DataDir); err == nil {
		dir.Close()
	} else if os.Geteuid() == 0 && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if o.WALDir == "" {
		return nil
	}
	real, err := datadir.RealPath(o.WALDir)
	if errors.Is(err, os.ErrNotExist) {
		real = filepath.Clean(o.WALDir)
		err = nil
	}
	o.log = real
	return err
}

// defaultWAL returns the WAL directory that is used if wal-dir is not set.
func (p Paths) defaultWAL() string { return filepath.Join(p.Member, "wal") }

// walDirExists reports whether a restore must put the WAL into an existing directory. That directory is
// not replaced, because it may be a mount point or have a parent owned by root.
func (p Paths) walDirExists() bool {
	info, err := os.Stat(p.Log)
	return err == nil && info.IsDir()
}

// walStage returns the staging directory for restoring a WAL into a separate directory.
func (p Paths) walStage() string {
	if p.walDirExists() {
		return filepath.Join(p.Log, "wal"+datadir.StageSuffix)
	}
	return p.Log + datadir.StageSuffix
}

// ReceivedSnapshot returns the path of a database snapshot, received from the leader, that covers
// the entries up to index.
func (p Paths) ReceivedSnapshot(index uint64) string {
	return filepath.Join(p.Snap, fmt.Sprintf("%016x%s", index, receivedSuffix))
}

// checkWALNotLost returns an error if the directory shows signs of an existing member whose WAL is
// missing.
func (p Paths) checkWALNotLost() error {
	if p.Log != p.defaultWAL() {
		elsewhere, err := hasWAL(p.defaultWAL())
		if err != nil {
			return err
		}
		if elsewhere {
			return fmt.Errorf("%w: there is no WAL in %s (wal-dir), but there is one in %s; unset wal-dir, or move the WAL there",
				ErrInconsistent, p.Log, p.defaultWAL())
		}
	}
	for _, pattern := range []string{"*.snap", "*" + receivedSuffix} {
		snaps, err := vfs.Glob(filepath.Join(p.Snap, pattern))
		if err != nil {
			return err
		}
		if len(snaps) == 0 {
			continue
		}
		built, err := hasWAL(p.walStage())
		if err != nil {
			return err
		}
		if built && p.walDirExists() {
			return fmt.Errorf("%w: a restore was interrupted before its last step; complete it by moving the files of %s to %s",
				ErrInconsistent, p.walStage(), p.Log)
		}
		if built {
			return fmt.Errorf("%w: a restore was interrupted before its last step; complete it by renaming %s to %s",
				ErrInconsistent, p.walStage(), p.Log)
		}
		return fmt.Errorf("%w: %s is a member's Raft snapshot, but there is no WAL in %s; put the WAL back, or "+replaceOrRestore,
			ErrInconsistent, snaps[len(snaps)-1], p.Log)
	}
	return nil
}

// checkEmpty checks that a restore would overwrite no files. It allows the certificates of the
// built-in CA, which the restored member will use, and nested data directories, such as those of
// service instances.
func (p Paths) checkEmpty(keepOthers bool) error {
	entries, err := os.ReadDir(p.Data)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("data-dir %q not empty or could not be read: %w", p.Data, err)
	}
	for _, e := range entries {
		switch name := e.Name(); {
		case name == "lost+found", name == "member"+datadir.StageSuffix, name == datadir.ScratchName, strings.HasPrefix(name, AsidePrefix):
		case keepOthers && name != "member":
		case name == "tls", name == "authority", name == "fixtures":
		case e.IsDir() && isDataDir(filepath.Join(p.Data, name)):
		default:
			return fmt.Errorf("data-dir %q is %w or could not be read: it contains %q; "+
				"choose a new directory, or move the contents elsewhere first (nothing has been changed)",
				p.Data, ErrOccupied, name)
		}
	}
	if p.Log == p.defaultWAL() {
		return nil
	}
	names, err := movableEntries(p.Log)
	names = slices.DeleteFunc(names, func(name string) bool { return filepath.Join(p.Log, name) == p.walStage() || name == logOriginFile })
	switch {
	case err == nil && len(names) > 0:
		return fmt.Errorf("wal-dir %q exists and is %w; choose a new directory, "+
			"or move the contents elsewhere first (nothing has been changed)", p.Log, ErrOccupied)
	case err != nil && !errors.Is(err, os.ErrNotExist):
		return fmt.Errorf("wal-dir %q: %w", p.Log, err)
	}
	return nil
}

// isDataDir reports whether a directory is the data directory of a member or a proxy.
func isDataDir(dir string) bool {
	kind, err := datadir.Identify(dir)
	return err == nil && kind != datadir.Empty
}

// Writable returns an error if the member's directories are not writable. For a missing directory,
// it checks that a start could create it.
func (p Paths) Writable() error {
	for _, dir := range []string{p.Data, p.Member, p.Snap, p.Log} {
		if err := datadir.CheckUsable(dir); err != nil {
			return err
		}
	}
	return nil
}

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
