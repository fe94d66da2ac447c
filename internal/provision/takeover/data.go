package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"

	"golang.org/x/sys/unix"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/prose"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

const (
	kvdDataDir = "/var/lib/kvd"
	memberDir  = "member"
	// purgedDir is deleted, with everything in it, when Debian's etcd-server package is purged.
	purgedDir = "/var/lib/etcd"
)

// canBePurged reports whether the removal script of Debian's etcd-server package is on the host.
func canBePurged(ctx context.Context) bool {
	script, err := exec.CommandContext(ctx, "dpkg-query", "--control-path", "etcd-server", "postrm").Output()
	return err == nil && len(script) > 0
}

// survivesPurge reports whether a path still leads to its file after a purge of etcd's package.
func survivesPurge(path string) bool {
	resolved, _ := filepath.EvalSymlinks(path) // A missing file has nothing to lose.
	return !within(purgedDir, path) && !within(purgedDir, resolved)
}

// canMove reports whether a member's data can move to dir with a rename, without breaking a link, a
// mount or a path in its configuration. Data on a dedicated disk therefore stays there.
func canMove(c *config.Config, dir string) bool {
	p := c.Paths()
	isInside := func(path string) bool { return within(p.Member, path) }
	holdsWALDir := c.Member.WALDir != "" && isInside(filepath.Clean(c.Member.WALDir))
	if holdsWALDir || slices.ContainsFunc(c.Files(), isInside) {
		return false
	}
	for _, part := range []string{p.Member, p.Snap, filepath.Join(p.Member, "wal")} {
		info, err := os.Lstat(part)
		if errors.Is(err, os.ErrNotExist) { // the WAL is in wal-dir
			continue
		}
		if err != nil || !info.IsDir() || !canRename(part, dir) {
			return false
		}
	}
	return true
}

// canRename reports whether path is on the mount that holds dir, or would hold it.
func canRename(path, dir string) bool {
	for !vfs.Exists(dir) && dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
	}
	var from, to unix.Statx_t
	err := errors.Join(
		unix.Statx(unix.AT_FDCWD, path, unix.AT_SYMLINK_NOFOLLOW, unix.STATX_MNT_ID, &from),
		unix.Statx(unix.AT_FDCWD, dir, 0, unix.STATX_MNT_ID, &to))
	return err == nil && from.Mnt_id == to.Mnt_id && from.Dev_major == to.Dev_major && from.Dev_minor == to.Dev_minor
}

// dataDirs returns the directories that hold a member's data, with symbolic links resolved.
func dataDirs(p bootstrap.Paths) (dirs []string) {
	for _, dir := range []string{p.Data, p.Member, p.Snap, p.Log} {
		resolved, err := filepath.EvalSymlinks(dir)
		if err == nil && !slices.ContainsFunc(dirs, func(parent string) bool { return within(parent, resolved) }) {
			dirs = append(dirs, resolved)
		}
	}
	return dirs
}

// ownedDirs returns the directories, among dir and its parents, that belong to the user uid,
// outermost first. It returns none if that user is root.
func ownedDirs(dir, uid string) (dirs []string) {
	for ; dir != "/" && uid != "0"; dir = filepath.Dir(dir) {
		if info, err := os.Stat(dir); err == nil && strconv.Itoa(atomicfile.OwnerOf(info).UID) == uid {
			dirs = slices.Insert(dirs, 0, dir)
		}
	}
	return dirs
}

// restoreOwner changes the owner of dirs to the user that owns the member directory in dataDir.
func restoreOwner(dirs []string, dataDir string) error {
	info, err := os.Lstat(filepath.Join(dataDir, memberDir))
	if err != nil {
		return err
	}
	for _, path := range dirs {
		dir, err := datadir.Open(path)
		if err != nil {
			return err
		}
		err = dir.Root.Lchown(".", atomicfile.OwnerOf(info).UID, -1)
		dir.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

// fixturesDir holds the self-signed certificates of auto TLS.
const fixturesDir = "fixtures"

// moveData moves a member from one data directory to another, unless it is there already. It also
// moves the self-signed certificates of auto TLS. No server may be running.
func moveData(from, to, walDir string) error {
	if from != to && vfs.Exists(filepath.Join(from, memberDir)) {
		// Fail if a server that systemd does not know of uses the data.
		release, err := wal.Lock((&bootstrap.Options{DataDir: from, WALDir: walDir}).Paths().Log)
		if err != nil {
			return fmt.Errorf("lock the data in %s: %w", from, err)
		}
		defer release() //nolint:errcheck // nothing was written
		if _, err := datadir.MkdirAll(to); err != nil {
			return err
		}
		// The member directory moves last, so its absence shows that the move is done.
		for _, name := range []string{fixturesDir, memberDir} {
			if err := datadir.MoveBetween(from, to, name); err != nil {
				return fmt.Errorf("move %s to %s: %w", filepath.Join(from, name), to, err)
			}
		}
	}
	// A server that started without the member's data would bootstrap an empty cluster.
	if log := (&bootstrap.Options{DataDir: to, WALDir: walDir}).Paths().Log; !wal.Exists(log) || !vfs.Exists(filepath.Join(to, memberDir)) {
		return fmt.Errorf("the member's data is missing from %s; check that its disk is mounted", to)
	}
	return nil
}

// replaceInPlace replaces a member's files with copies of those in the data directory restored. The
// directories stay, because each may be a link or a mount point, and their old files move to a
// subdirectory. It calls stop once the copies are on disk.
//
// The WAL leaves first and arrives last, so moveData rejects the result of an interrupted call.
func replaceInPlace(restored string, to bootstrap.Paths, asideName string, stop func() error) error {
	from := (&bootstrap.Options{DataDir: restored}).Paths()
	snap, err := stageCopy(from.Snap, to.Snap)
	if err != nil {
		return unchanged(err)
	}
	defer snap.Remove() //nolint:errcheck // it is gone after a success
	log, err := stageCopy(from.Log, to.Log)
	if err != nil {
		return unchanged(err)
	}
	defer log.Remove() //nolint:errcheck // it is gone after a success
	if err := stop(); err != nil {
		return err
	}
	for _, dir := range []string{to.Log, to.Snap} {
		entries, err := os.ReadDir(dir)
		if err != nil {
			return err
		}
		var names []string
		for _, entry := range slices.DeleteFunc(entries, os.DirEntry.IsDir) {
			names = append(names, entry.Name())
		}
		if err := datadir.MoveInto(dir, asideName, names); err != nil {
			return err
		}
	}
	if vfs.Exists(to.Own) {
		if err := datadir.Move(to.Own, filepath.Join(to.Member, asideName)); err != nil {
			return err
		}
	}
	if err := snap.MoveUp(); err != nil {
		return err
	}
	return log.MoveUp()
}

// stageCopy durably copies the files of one directory to a stage inside another.
func stageCopy(from, to string) (*datadir.Stage, error) {
	owner, err := datadir.OwnerOf(to)
	if err != nil {
		return nil, err
	}
	stage, err := datadir.NewStage(filepath.Join(to, "etcd"+datadir.StageSuffix), owner)
	if err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(from)
	for _, entry := range entries {
		target := stage.Path(entry.Name())
		err = errors.Join(err, copyFile(filepath.Join(from, entry.Name()), target), syncFile(target))
	}
	if err := errors.Join(stage.Explain(err), stage.Chown()); err != nil {
		return nil, errors.Join(err, stage.Remove())
	}
	return stage, nil
}

func syncFile(path string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(file.Sync(), file.Close())
}

// sizeOfDatabase returns what etcd counts toward its quota. The file is larger, because it grows in steps.
func sizeOfDatabase(p bootstrap.Paths) (int64, error) {
	file, err := store.Open(p.Database, store.Options{ReadOnly: true})
	if err != nil {
		return 0, err
	}
	return file.Size(), file.Close()
}

// checkSnapshotSpace returns an error if a copy of the database and the WAL would nearly fill the file system
// on which checkCopy works and the snapshot is saved. The member's data may be on the same file system.
func checkSnapshotSpace(p bootstrap.Paths) error {
	const reserve = 256 << 20
	database, err := os.Stat(p.Database)
	if err != nil {
		return err
	}
	segments, err := vfs.Glob(filepath.Join(p.Log, "*.wal"))
	if err != nil {
		return err
	}
	dir := stateDir
	if !vfs.Exists(dir) {
		dir = filepath.Dir(dir)
	}
	free, err := datadir.FreeBytes(dir)
	if err != nil {
		return err
	}
	if needed := database.Size() + int64(len(segments))*wal.DefaultSegmentBytes + reserve; free < needed {
		return fmt.Errorf("a copy of the data needs %s in %s, but only %s is free; "+
			"free some space, or make that directory a link to another disk",
			prose.Bytes(needed), stateDir, prose.Bytes(free))
	}
	return nil
}
