package bootstrap

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

const (
	// AsideMark marks a directory that was set aside. Its name ends with the mark and a timestamp.
	AsideMark = ".bad-"
	// AsidePrefix is the name prefix of member directories that were set aside.
	AsidePrefix = "member" + AsideMark
)

// OldMember is the on-disk state of a member that is being replaced: its directories, which stay
// locked until Release, and whatever can still be read from them.
type OldMember struct {
	ID       member.ID        // 0 if unreadable
	Cluster  member.ClusterID // valid if ID is
	Members  []member.Member  // the last membership in the database; see also CatchUp
	Removed  []member.ID      // the members that the database records as removed
	Revision int64            // of the database; 0 if unknown
	Errors   []error          // errors from reading the fields above
	Paths    []string         // its directories; empty if none remain
	log      string           // path of the WAL, which may not exist
	member   string           // path of the member directory, which may not exist
	snap     string           // path of the directory of the database
	stored   storedMembership // zero if unreadable
	locks    []*os.File
}

// Inspect reads the member in the data directory without modifying it, and locks out other
// processes until Release. If the directory is in use, the error wraps datadir.ErrHeld and names
// the process.
func Inspect(o Options) (_ *OldMember, err error) {
	o.complete()
	if err := o.resolvePaths(); err != nil {
		return nil, err
	}
	kind, err := datadir.Identify(o.DataDir)
	if err != nil {
		return nil, err
	}
	if kind == datadir.Proxy {
		return nil, fmt.Errorf("%s contains the state of a proxy: %w", o.DataDir, ErrNotAMember)
	}
	m := &OldMember{log: o.Paths().Log, member: o.Paths().Member, snap: o.Paths().Snap}
	defer func() {
		if err != nil {
			m.Release()
		}
	}()
	for _, path := range []string{m.log, m.member} { // the WAL identifies the member, so it is moved first
		_, err := os.Stat(path)
		switch {
		case errors.Is(err, os.ErrNotExist) || path == o.Paths().defaultWAL() && !datadir.IsMountPoint(path):
		case err != nil:
			return nil, fmt.Errorf("look for the member: %w", err)
		case m.isEmpty(path):
		default:
			m.Paths = append(m.Paths, path)
		}
	}
	if err := m.lockShared(filepath.Join(o.Paths().Own, "lock"), o.Paths().Database); err != nil {
		return nil, err
	}
	if id, err := wal.IdentityOf(o.Paths().Log); err == nil {
		m.ID = member.ID(id.Member)
		m.Cluster = member.ClusterID(id.Cluster)
	} else if len(m.Paths) > 0 {
		m.Errors = append(m.Errors, fmt.Errorf("read the member ID from the WAL: %w", err))
	}
	stored, err := lastMembership(o.Paths().Database)
	if err == nil {
		m.stored = stored
		m.Members = slices.Clone(stored.members.Members())
		m.Removed = stored.members.View().RemovedIDs()
		m.Revision = lastRevision(o.Paths().Database)
	} else if !errors.Is(err, os.ErrNotExist) {
		m.Errors = append(m.Errors, fmt.Errorf("read the membership: %w", err))
	}
	return m, nil
}

// lockShared takes the locks that a running member holds: kvd's lock file and the database lock,
// which etcd also uses. It creates no files.
func (m *OldMember) lockShared(paths ...string) error {
	for _, path := range paths {
		file, err := os.Open(path)
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		if err != nil {
			return fmt.Errorf("lock the data directory: %w", err)
		}
		m.locks = append(m.locks, file)
		// Use a shared lock so that the database can still be opened for reading.
		if err := unix.Flock(int(file.Fd()), unix.LOCK_SH|unix.LOCK_NB); err != nil {
			if !errors.Is(err, unix.EWOULDBLOCK) {
				return fmt.Errorf("lock the data directory %s: %w", path, err)
			}
			return fmt.Errorf("%w: %s holds %s; stop it first", datadir.ErrHeld, datadir.HolderOf(path), path)
		}
	}
	return nil
}

// lastMembership reads the membership from a database that may be corrupt.
func lastMembership(path string) (s storedMembership, err error) {
	if _, err := os.Stat(path); err != nil {
		return s, err
	}
	file, err := store.Open(path, store.Options{ReadOnly: true})
	if err != nil {
		return s, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	return readStoredMembership(file)
}

// lastRevision returns the revision of a database, or 0 if it cannot be read.
func lastRevision(path string) (revision int64) {
	file, err := store.Open(path, store.Options{ReadOnly: true})
	if err != nil {
		return 0
	}
	defer func() { _ = file.Close() }()                                                          // It was only read.
	_ = view(file, func(r store.Reader) error { revision = mvcc.StoredRevision(r); return nil }) // 0 on error
	return revision
}

// Release unlocks the directories.
func (m *OldMember) Release() {
	for _, file := range m.locks {
		file.Close() // it was only read
	}
	m.locks = nil
}

// Aside returns the path to which SetAside moves a directory. Some directories, such as mount
// points, must stay in place to keep the new member on the same disk. Their contents move to a
// subdirectory instead.
func (m *OldMember) Aside(path, suffix string) string {
	if m.stays(path) {
		return filepath.Join(path, filepath.Base(path)+suffix)
	}
	return path + suffix
}

// AsideDate returns the timestamp for the names of data that is moved aside. It is the first
// second, starting at now, that no earlier run has used.
func (m *OldMember) AsideDate(now time.Time, dataDir string) string {
	for ; ; now = now.Add(time.Second) {
		date := now.UTC().Format("20060102T150405Z")
		// If this fails, the rename reports the cause.
		used, _ := vfs.Glob(filepath.Join(dataDir, AsidePrefix+date+"*"))
		if len(used) == 0 && !slices.ContainsFunc(m.Paths, func(path string) bool {
			_, err := os.Lstat(m.Aside(path, AsideMark+date))
			return err == nil
		}) {
			return date
		}
	}
}

// MaySetAside returns the error with which SetAside would fail. Call it before removing the member
// from its cluster.
func (m *OldMember) MaySetAside() error {
	for _, path := range m.Paths {
		if err := datadir.CheckWritable(filepath.Dir(m.Aside(path, ""))); err != nil {
			return datadir.Explain(err)
		}
	}
	return nil
}

// SetAside renames each directory by appending suffix. It is safe to retry after a failure.
func (m *OldMember) SetAside(suffix string) (aside []string, err error) {
	for _, path := range m.Paths {
		to := m.Aside(path, suffix)
		switch {
		case m.stays(path):
			err = moveInto(path, to)
		case path == m.log:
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

// moveInto moves the contents of a member directory into a new subdirectory. The WAL moves first,
// so that the member can no longer start, and kvd's lock moves last.
func moveInto(dir, to string) error {
	parts, err := movableEntries(dir)
	if err != nil {
		return err
	}
	slices.Reverse(parts) // wal, snap, kvd
	return datadir.MoveInto(dir, filepath.Base(to), parts)
}

// movableEntries returns the sorted names in a member directory, except for entries that were already set
// aside or that cannot be moved.
func movableEntries(dir string) (names []string, err error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if name := e.Name(); name != "lost+found" && !strings.Contains(name, AsideMark) && !datadir.IsMountPoint(filepath.Join(dir, name)) {
			names = append(names, name)
		}
	}
	return names, err
}

// stays reports whether a directory must stay in place, because it cannot be renamed or because its
// replacement would be on a different disk.
func (m *OldMember) stays(dir string) bool {
	if dir != m.member {
		return datadir.IsMountPoint(dir)
	}
	info, err := os.Lstat(dir)
	isLink := err == nil && info.Mode()&fs.ModeSymlink != 0
	holdsMountedWAL := filepath.Dir(m.log) == dir && datadir.IsMountPoint(m.log)
	return isLink || datadir.IsMountPoint(dir) || holdsMountedWAL
}

// isEmpty reports whether an existing directory has nothing to set aside.
func (m *OldMember) isEmpty(dir string) bool {
	parts, err := movableEntries(dir)
	return err == nil && len(parts) == 0 && (dir == m.log || m.stays(dir))
}

// LogEnd returns the last entry of the WAL, which may be in use. With an error, it returns the last entry
// that it could read.
func (p Paths) LogEnd() (end peer.LogEnd, err error) {
	err = wal.Dump(p.Log, func(r wal.Record) error {
		switch {
		case r.Kind == wal.KindEntry:
			end = peer.LogEnd{Term: r.Entry.GetTerm(), Index: r.Entry.GetIndex()}
		case r.Kind == wal.KindSnapshot && r.Snapshot.Index > end.Index:
			end = peer.LogEnd{Term: r.Snapshot.Term, Index: r.Snapshot.Index}
		}
		return nil
	})
	return end, err
}

// HasWriteAfter reports whether the WAL has a client's write that a log with the given end lacks. It takes no lock.
func (p Paths) HasWriteAfter(end peer.LogEnd) (found bool, err error) {
	err = wal.Dump(p.Log, func(r wal.Record) error {
		at := peer.LogEnd{Term: r.Entry.GetTerm(), Index: r.Entry.GetIndex()}
		found = found || r.Kind == wal.KindEntry && at.Compare(end) > 0 && state.IsWrite(r.Entry)
		return nil
	})
	return found, err
}
