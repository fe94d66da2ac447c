package authority

import (
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// Files are a data directory. What is written there belongs to the directory's owner,
// also if root writes it, and appears as a whole or not at all. Links lead nowhere outside.
type Files struct {
	Root *os.Root
	// UID and GID own what is written; -1: who writes it.
	UID, GID int
	// Secret seals the authority's private keys; nil: they are written as they are.
	Secret []byte
}

// Read returns what is in a file.
func (f Files) Read(name string) ([]byte, error) { return f.Root.ReadFile(name) }

// Write replaces a file, which its owner alone may read.
func (f Files) Write(name string, data []byte) error {
	if err := f.makeDirectory(filepath.Dir(name)); err != nil {
		return err
	}
	fresh := name + "." + rand.Text() + ".new"
	if err := f.write(fresh, data); err != nil {
		return errors.Join(err, f.remove(fresh))
	}
	if err := f.Root.Rename(fresh, name); err != nil {
		return errors.Join(err, f.remove(fresh))
	}
	return f.syncDirectory(filepath.Dir(name))
}

// WriteAll makes a directory with files in it.
func (f Files) WriteAll(directory string, files map[string][]byte) error {
	fresh := directory + "." + rand.Text() + ".new"
	err := f.makeDirectory(fresh)
	for name, data := range files {
		if err == nil {
			err = f.write(filepath.Join(fresh, name), data)
		}
	}
	if err == nil {
		err = f.syncDirectory(fresh)
	}
	if err == nil {
		err = f.Root.Rename(fresh, directory)
	}
	if err != nil {
		return errors.Join(err, f.Root.RemoveAll(fresh))
	}
	return f.syncDirectory(".")
}

func (f Files) write(name string, data []byte) error {
	file, err := f.Root.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	if f.UID >= 0 {
		err = file.Chown(f.UID, f.GID)
	}
	if err == nil {
		_, err = file.Write(data)
	}
	return errors.Join(err, file.Sync(), file.Close())
}

// makeDirectory makes a directory, and those above it, so that they outlast a crash.
func (f Files) makeDirectory(name string) error {
	if name == "." {
		return nil
	}
	if err := f.makeDirectory(filepath.Dir(name)); err != nil {
		return err
	}
	err := f.Root.Mkdir(name, 0o700)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err == nil && f.UID >= 0 {
		err = f.Root.Lchown(name, f.UID, f.GID)
	}
	if err != nil {
		return err
	}
	return f.syncDirectory(filepath.Dir(name))
}

func (f Files) syncDirectory(name string) error {
	d, err := f.Root.Open(name)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func (f Files) remove(name string) error {
	if err := f.Root.Remove(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
