package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"kvd/internal/atomicfile"
	"kvd/internal/authority"
	"kvd/internal/bootstrap"
	"kvd/internal/member"
	"kvd/internal/wal"
)

// rejoinNote is where bootstrap.Rejoin is written, in the data directory.
const rejoinNote = "kvd-rejoin.json"

// errWhoseData says that a member's log cannot be read.
var errWhoseData = errors.New("whose data is")

// dataDirectory is the data directory of a host that is set up.
type dataDirectory struct {
	path   string
	files  authority.Files // its Root is nil as long as there is none
	member member.ID       // whose data is there; 0: none
	made   bool            // it is new
}

// open finds out what is in the directory, and changes nothing. close is due whatever it returns.
func (d *dataDirectory) open(at bootstrap.Options) error {
	d.path = at.DataDir
	err := d.enter()
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	kind, err := bootstrap.Identify(d.path)
	if err != nil {
		return err
	}
	if kind == bootstrap.Proxy {
		return fmt.Errorf("%s is a proxy's: choose another data-dir", d.path)
	}
	log := at.Paths().Log
	if entries, err := os.ReadDir(log); errors.Is(err, fs.ErrNotExist) || err == nil && len(entries) == 0 {
		return nil // a first start that died before it had a log is a first start again
	}
	id, err := wal.IdentityOf(log)
	if err != nil {
		return fmt.Errorf("%w in %s: %w; if it is damaged, \"kvd cluster reset\" sets it aside", errWhoseData, d.path, err)
	}
	d.member = member.ID(id.Member)
	return nil
}

func (d *dataDirectory) enter() (err error) {
	if d.files.Root, err = bootstrap.OpenPlace(d.path); err != nil {
		return err
	}
	return d.findOwner()
}

// findOwner sees to it that what is written belongs to the directory's owner.
func (d *dataDirectory) findOwner() error {
	info, err := d.files.Root.Stat(".")
	if err != nil {
		return err
	}
	d.files.UID, d.files.GID = -1, -1
	if owner := info.Sys().(*syscall.Stat_t); os.Geteuid() == 0 {
		d.files.UID, d.files.GID = int(owner.Uid), int(owner.Gid)
	}
	return nil
}

// prepare makes the directory if there is none, and gives the service what root has put there. systemd
// would do so only if the directory itself is root's, which it is not after a boot.
func (d *dataDirectory) prepare(ctx context.Context, s service) error {
	if d.files.Root == nil {
		if err := os.Mkdir(d.path, 0o700); err != nil {
			return err
		}
		d.made = true
		if err := errors.Join(atomicfile.SyncDir(filepath.Dir(d.path)), d.enter()); err != nil {
			return err
		}
	}
	if d.files.UID == 0 && d.isUnused() {
		if uid, gid, ok := s.user(ctx); ok {
			if err := d.files.Root.Chown(".", uid, gid); err != nil {
				return err
			}
			d.files.UID, d.files.GID = uid, gid
		}
	}
	if d.files.UID <= 0 {
		return nil
	}
	for _, top := range []string{authority.TLSDirectory, authority.Directory, rejoinNote} {
		if err := fs.WalkDir(d.files.Root.FS(), top, d.handOver); err != nil {
			return fmt.Errorf("give what is in %s to its owner: %w", d.path, err)
		}
	}
	return nil
}

// isUnused reports whether the directory has nothing but what the commands put there. One that has more may
// be named by mistake, and is not given away.
func (d *dataDirectory) isUnused() bool {
	entries, err := fs.ReadDir(d.files.Root.FS(), ".")
	return err == nil && !slices.ContainsFunc(entries, func(e fs.DirEntry) bool {
		return !slices.Contains([]string{authority.TLSDirectory, authority.Directory, rejoinNote, "lost+found"}, e.Name())
	})
}

// handOver gives a file of root to the directory's owner, who may have put links there to get others.
func (d *dataDirectory) handOver(name string, entry fs.DirEntry, err error) error {
	var f *os.File
	if err == nil && (entry.IsDir() || entry.Type().IsRegular()) {
		f, err = d.files.Root.OpenFile(name, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if f == nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if is := info.Sys().(*syscall.Stat_t); is.Uid != 0 || !info.IsDir() && (!info.Mode().IsRegular() || is.Nlink != 1) {
		return nil
	}
	return f.Chown(d.files.UID, d.files.GID)
}

// close closes the directory, and removes it if it is new and nothing came into it.
func (d *dataDirectory) close() {
	if d.files.Root == nil {
		return
	}
	d.files.Root.Close() // it was only to stand on
	if d.made {
		os.Remove(d.path) //nolint:errcheck // it fails if something is there
	}
}

// read returns what is in a file of the directory; nil: there is none.
func (d *dataDirectory) read(name ...string) ([]byte, error) {
	if d.files.Root == nil {
		return nil, nil
	}
	text, err := d.files.Read(filepath.Join(name...))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return text, err
}

// has reports whether something is in the directory.
func (d *dataDirectory) has(name ...string) bool {
	if d.files.Root == nil {
		return false
	}
	_, err := d.files.Root.Lstat(filepath.Join(name...))
	return err == nil
}

// tlsFile returns the path of one of the member's certificates.
func (d *dataDirectory) tlsFile(name string) string {
	return filepath.Join(d.path, authority.TLSDirectory, name)
}
