package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"kvd/internal/atomicfile"
	"kvd/internal/authority"
	"kvd/internal/bootstrap"
	"kvd/internal/datadir"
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
	kind, err := datadir.Identify(d.path)
	if err != nil {
		return err
	}
	if kind == datadir.Proxy {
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
	d.files.Dir, err = datadir.Open(d.path)
	return err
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
	if os.Geteuid() == 0 && d.files.Owner == nil && d.isUnused() {
		if uid, gid, ok := s.user(ctx); ok {
			if err := errors.Join(d.files.Root.Chown(".", uid, gid), d.files.FindOwner()); err != nil {
				return err
			}
		}
	}
	for _, top := range []string{authority.TLSDirectory, authority.Directory, rejoinNote} {
		if err := d.files.ChownAll(top); err != nil {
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
