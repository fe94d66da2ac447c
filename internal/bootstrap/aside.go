package bootstrap

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/datadir"
)

const (
	asideMark = ".bad-" // in the names of all directories that were set aside
	// AsidePrefix begins the names of members' directories that were.
	AsidePrefix = "member" + asideMark
)

// Aside returns where SetAside puts one of the directories. One that has to stay, so that the
// next member is on that disk, too, gets a directory in it for what it holds.
func (r *OldMember) Aside(path, suffix string) string {
	if r.stays(path) {
		return filepath.Join(path, filepath.Base(path)+suffix)
	}
	return path + suffix
}

// MaySetAside returns why SetAside would fail: the member should not be removed from its
// cluster before that is known.
func (r *OldMember) MaySetAside() error {
	for _, path := range r.Paths {
		if err := datadir.CheckWritable(filepath.Dir(r.Aside(path, ""))); err != nil {
			return datadir.Explain(err)
		}
	}
	return nil
}

// SetAside gives every directory a new name, which ends in the suffix. It may
// be repeated after it has failed.
func (r *OldMember) SetAside(suffix string) (aside []string, err error) {
	for _, path := range r.Paths {
		to := r.Aside(path, suffix)
		switch {
		case r.stays(path):
			err = moveInto(path, to)
		case path == r.log:
			err = datadir.MoveAndRecreate(path, to)
		default:
			err = datadir.Move(path, to)
		}
		if err != nil {
			return aside, datadir.Explain(fmt.Errorf("set the old data aside: %w", err))
		}
		aside = append(aside, to)
	}
	return aside, nil
}

// moveInto moves what is in a member's directory into a new one there. The log goes first,
// as without it nothing starts there, and kvd's lock last.
func moveInto(dir, to string) error {
	parts, err := partsIn(dir)
	if err != nil {
		return err
	}
	slices.Reverse(parts) // wal, snap, kvd
	return datadir.MoveInto(dir, filepath.Base(to), parts)
}

// partsIn returns the names in a directory of a member, sorted, without what was set aside
// there before and what has to stay.
func partsIn(dir string) (names []string, err error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if name := e.Name(); name != "lost+found" && !strings.Contains(name, asideMark) && !datadir.IsMountPoint(filepath.Join(dir, name)) {
			names = append(names, name)
		}
	}
	return names, err
}

// stays reports whether a directory cannot be renamed, or would leave its disk.
func (r *OldMember) stays(dir string) bool {
	if dir != r.member {
		return datadir.IsMountPoint(dir)
	}
	info, err := os.Lstat(dir)
	return err == nil && info.Mode()&fs.ModeSymlink != 0 || datadir.IsMountPoint(dir) || filepath.Dir(r.log) == dir && datadir.IsMountPoint(r.log)
}

// isEmpty reports whether there is nothing to set aside in a directory that is there
// all the same.
func (r *OldMember) isEmpty(dir string) bool {
	parts, err := partsIn(dir)
	return err == nil && len(parts) == 0 && (dir == r.log || r.stays(dir))
}
