package record

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// ErrNotMounted means that a later start can succeed without any change to the configuration.
var ErrNotMounted = errors.New("not mounted")

// rejoinRemedy says how a member of a larger cluster gives up its data.
const rejoinRemedy = "to fetch the data from other members, run 'kvd member rejoin' " +
	"('echo TOKEN | kvd cluster join -' with the built-in CA)"

// location is the location of a file or directory.
type location struct {
	Path  string `json:"path"`  // absolute, and without symbolic links
	Mount string `json:"mount"` // the mount point of its file system
}

// locationOf returns the location that a path has, or would have if it were created.
func locationOf(path string) location {
	path, _ = filepath.Abs(path) // This fails only without a working directory.
	resolved, err := filepath.EvalSymlinks(path)
	if err == nil || path == filepath.Dir(path) {
		return location{resolved, datadir.MountPointOf(resolved)}
	}
	parent := locationOf(filepath.Dir(path))
	return location{filepath.Join(parent.Path, filepath.Base(path)), parent.Mount}
}

// isGone reports whether the location's file system is mounted and no longer has the file.
func (l location) isGone() bool {
	if locationOf(l.Mount).Mount != l.Mount {
		return false
	}
	if locationOf(l.Path) == l {
		_, err := os.Lstat(l.Path)
		return errors.Is(err, fs.ErrNotExist)
	}
	// A detached copy of the mount lacks the mounts below it, so it shows what they hide.
	mount, err := unix.OpenTree(unix.AT_FDCWD, l.Mount, unix.OPEN_TREE_CLONE|unix.OPEN_TREE_CLOEXEC)
	if err != nil {
		return false
	}
	defer unix.Close(mount) //nolint:errcheck // nothing was written
	within, err := filepath.Rel(l.Mount, l.Path)
	return err == nil && errors.Is(unix.Fstatat(mount, within, new(unix.Stat_t), unix.AT_SYMLINK_NOFOLLOW), fs.ErrNotExist)
}

// isBelowOverlay reports whether mount is on an overlay file system, and path lies below it.
func isBelowOverlay(path, mount string) bool {
	var info unix.Statfs_t
	return isWithin(mount, path) && unix.Statfs(mount, &info) == nil && info.Type == unix.OVERLAYFS_SUPER_MAGIC
}

// SharedMount returns the mount point that holds both the record in dir and the database or the WAL. The
// record cannot reveal that this mount is missing. The result is "" if there is none but the root file system.
func SharedMount(dir string, c *config.Config) string {
	mount := locationOf(dir).Mount
	for _, data := range []string{c.Member.DataDir, cmp.Or(c.Member.WALDir, c.Member.DataDir)} {
		if mount != "/" && mount == locationOf(data).Mount {
			return mount
		}
	}
	return ""
}

// CheckMounted returns ErrNotMounted if the record in dir and the data are both missing, and the host's
// configuration in the directory etc puts them on a file system that is not mounted.
func CheckMounted(dir string, c *config.Config, etc string) error {
	paths := c.Paths()
	if wal.Exists(paths.Log) || vfs.Exists(filepath.Join(dir, fileName)) || vfs.Exists(filepath.Join(paths.Data, bootstrap.RejoinFile)) {
		return nil
	}
	for declared, file := range declaredMounts(etc) {
		mount := locationOf(declared).Path
		lacksMount := func(path string) bool {
			at := locationOf(path)
			return isWithin(mount, at.Path) && !isWithin(mount, at.Mount) && !datadir.IsMountPoint(mount)
		}
		if lacksMount(dir) && (lacksMount(paths.Database) || lacksMount(paths.Log)) {
			return fmt.Errorf("%s, and %s puts it on a file system at %s, which is %w; run 'mount %[3]s', "+
				"or, if that file system is no longer used, remove it from that file", describe(c), file, mount, ErrNotMounted)
		}
	}
	return nil
}

// declaredMounts maps each mount point in fstab or in a mount unit to the file that names it.
func declaredMounts(etc string) map[string]string {
	mounts := map[string]string{}
	fstab := filepath.Join(etc, "fstab")
	text, _ := bounded.ReadFile(fstab) // A container may have none.
	for line := range strings.Lines(string(text)) {
		if fields := strings.Fields(line); len(fields) > 1 && fields[0][0] != '#' && filepath.IsAbs(fields[1]) {
			mounts[strings.ReplaceAll(fields[1], `\040`, " ")] = fstab
		}
	}
	units, _ := vfs.Glob(filepath.Join(etc, "systemd", "system", "*.mount")) // empty on error
	for _, unit := range units {
		text, _ = bounded.ReadFile(unit) // empty on error
		for line := range strings.Lines(string(text)) {
			if where, found := strings.CutPrefix(strings.TrimSpace(line), "Where="); found && filepath.IsAbs(where) {
				mounts[where] = unit
			}
		}
	}
	return mounts
}

// isWithin reports whether path is dir, or lies below it.
func isWithin(dir, path string) bool {
	within, err := filepath.Rel(dir, path)
	return err == nil && filepath.IsLocal(within)
}

// checkData returns an error if the start would leave the recorded data behind. That data must be at the
// configured place, or be visibly gone, or have a successor at the configured place.
func (r record) checkData(c *config.Config) error {
	paths := c.Paths()
	if r.Member == 0 || r.hasSuccessor(paths) {
		return nil
	}
	was := r.String()
	now := describe(c)
	for _, p := range []location{r.Database, r.WAL} {
		if locationOf(p.Mount).Mount != p.Mount {
			return fmt.Errorf("%s, on a file system at %s, which is %w; now %s; to serve the member's data, run 'mount %[2]s'; %[5]s",
				was, p.Mount, ErrNotMounted, now, rejoinRemedy)
		}
		if found := locationOf(p.Path); found.Path == p.Path && found.Mount != p.Mount {
			return fmt.Errorf(
				"%s, but a file system has since been mounted at %s; now %s; "+
					"if the member's data is hidden below it, run 'umount %[2]s'; %[4]s",
				was, found.Mount, now, rejoinRemedy)
		}
	}
	_, err := os.Stat(r.Database.Path)
	if r.isAt(paths) || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return fmt.Errorf(
		"%s, which still exists; now %s; to serve the member's data, set data-dir and wal-dir as before, or move the data; %s",
		was, now, rejoinRemedy)
}

// isAt reports whether paths lead to the recorded locations.
func (r record) isAt(paths bootstrap.Paths) bool {
	return locationOf(paths.Database) == r.Database && locationOf(paths.Log) == r.WAL
}

// hasSuccessor reports whether paths hold something that is at least as recent as the recorded data:
// that data after a move, a restored backup, or a new member that a command has prepared.
func (r record) hasSuccessor(paths bootstrap.Paths) bool {
	// A copy must also have the writes since the last start. A restored backup is meant to discard them.
	isRestored := !vfs.Exists(paths.Own)
	hasAllWrites := isAsRecent(lastWrite(paths.Log), lastWrite(r.WAL.Path))
	if hasData(paths) && isAsRecent(lastWrite(paths.Log), r.Written) && (hasAllWrites || isRestored) {
		return true
	}
	return isAsRecent(modified(filepath.Join(paths.Data, bootstrap.RejoinFile)), r.Written)
}

// isAsRecent reports whether the modification time t is not before the original, which a copy may
// have rounded down.
func isAsRecent(t, original time.Time) bool {
	if t.Nanosecond() == 0 { // Tools such as tar keep only whole seconds.
		return !t.Before(original.Truncate(time.Second))
	}
	return !t.Before(original.Truncate(time.Microsecond))
}

// describe says what a start with the configuration c would find.
func describe(c *config.Config) string {
	paths := c.Paths()
	where := "data-dir " + c.Member.DataDir
	if c.Member.WALDir != "" {
		where += " with wal-dir " + c.Member.WALDir
	}
	if !hasData(paths) {
		return where + " holds no member"
	}
	return where + " holds older data, last written at " + lastWrite(paths.Log).Format(time.RFC3339)
}

func hasData(paths bootstrap.Paths) bool {
	return vfs.Exists(paths.Database) && wal.Exists(paths.Log)
}

// lastWrite returns the modification time of the last WAL segment in dir, or the zero time if there is none.
func lastWrite(dir string) time.Time {
	segments, err := vfs.Glob(filepath.Join(dir, "*.wal"))
	if err != nil || len(segments) == 0 {
		return time.Time{}
	}
	return modified(segments[len(segments)-1])
}

// modified returns the modification time of a file, or the zero time if there is no such file.
func modified(path string) time.Time {
	info, err := os.Stat(path)
	if err != nil {
		return time.Time{}
	}
	return info.ModTime().UTC()
}
