package provision

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"kvd/internal/base/atomicfile"
	"kvd/internal/storage/vfs"
)

// checkWritable returns an error if the planned settings cannot be written.
func (f *configFile) checkWritable() error {
	changed, err := f.edited(replacedComment, f.planned)
	if err != nil {
		return err
	}
	for _, path := range slices.Sorted(maps.Keys(changed)) {
		if err := checkReplaceable(path); err != nil {
			return err
		}
	}
	return nil
}

// checkReplaceable returns an error if a file cannot be created or replaced, with any missing directories.
func checkReplaceable(path string) error {
	dir := filepath.Dir(resolve(path))
	for !vfs.Exists(dir) && dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
	}
	if err := unix.Access(dir, unix.W_OK); err != nil {
		return withRootHint(fmt.Errorf("nothing was changed, because %s cannot be written: %w", path, err))
	}
	return nil
}

// resolve returns the target of a symbolic link, or else path.
func resolve(path string) string {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		return target
	}
	return path
}

// store replaces files, provided that the result is a valid configuration. The commands' own file
// goes first. An interruption can then leave two values for an option, which kvd reports, but
// cannot lose a setting.
func (f *configFile) store(changed fileTexts) error {
	if f.path == "" {
		return errNoConfigFile
	}
	after, err := f.parse(changed)
	if err != nil {
		return fmt.Errorf("the configuration was not changed, because the result would be invalid: %w", err)
	}
	f.Config = after
	if f.isNew() {
		if err := replaceFile(f.path, nil, filepath.Dir(f.path)); err != nil {
			return err
		}
	}
	if text, ok := changed[f.ownPath()]; ok {
		if err := f.storeOwn(text); err != nil {
			return err
		}
	}
	for _, path := range slices.Sorted(maps.Keys(changed)) {
		if path == f.ownPath() {
			continue
		}
		if err := replaceFile(path, changed[path], f.path); err != nil {
			return err
		}
	}
	return nil
}

// storeOwn writes the commands' own file, or removes it if text has no content.
func (f *configFile) storeOwn(text []byte) error {
	path := f.ownPath()
	if len(bytes.TrimSpace(text)) == 0 {
		return removeWithEmptyDir(path)
	}
	if err := makeDir(filepath.Dir(path)); err != nil {
		return err
	}
	return replaceFile(path, bytes.TrimLeft(text, "\n"), f.path)
}

// makeDir durably creates a directory that every user can list, unless it exists.
func makeDir(dir string) error {
	const mode = 0o755
	if vfs.Exists(dir) {
		return nil
	}
	if err := os.Mkdir(dir, mode); err != nil {
		return err
	}
	return errors.Join(os.Chmod(dir, mode), atomicfile.SyncDir(filepath.Dir(dir)))
}

// removeWithEmptyDir removes a file if it exists, and its directory if that is then empty.
func removeWithEmptyDir(path string) error {
	if !vfs.Exists(path) {
		return nil
	}
	if err := os.Remove(path); err != nil {
		return err
	}
	unix.Rmdir(filepath.Dir(path)) //nolint:errcheck // this fails if the directory is not empty
	return nil
}

// replaceFile atomically replaces a file and preserves its mode and owner. A new file gets those of
// model, so that the service can read it. If model is a directory, the mode is 0640.
func replaceFile(path string, text []byte, model string) error {
	info, err := os.Stat(path)
	if err != nil {
		info, err = os.Stat(model)
	}
	if err != nil {
		return err
	}
	o := atomicfile.Options{Mode: info.Mode().Perm()}
	if info.IsDir() {
		o.Mode = 0o640
	}
	if os.Geteuid() == 0 {
		o.Owner = new(atomicfile.OwnerOf(info))
	}
	return atomicfile.Write(resolve(path), text, o)
}
