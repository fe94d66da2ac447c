package target

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
)

// tempPrefix starts the names of files that are still being written.
const tempPrefix = ".writing-"

// directory is a target on a file system. The root directory must already exist. If it were created
// on demand, backups would fill the underlying disk whenever the intended file system is not
// mounted.
type directory struct {
	root string
	// Operations that some file systems do not support. Tests replace them.
	link func(from, to string) error
	sync func(directory *os.File) error
}

func newDirectory(path string) directory {
	return directory{root: filepath.Clean(path), link: os.Link, sync: (*os.File).Sync}
}

func (d directory) path(name string) string {
	return filepath.Join(d.root, filepath.FromSlash(name))
}

// List implements Target.
func (d directory) List(ctx context.Context, folder string) ([]Object, error) {
	return collect(ctx, d, folder, "")
}

// Walk implements Target.
func (d directory) Walk(ctx context.Context, folder, after string, visit func(Object) error) error {
	for e, err := range d.entries(folder) {
		if errors.Is(err, os.ErrNotExist) && folder != "" {
			return nil
		}
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return d.explain(err)
		}
		o := Object{Name: e.Name()}
		if e.IsDir() {
			o.Name += "/"
		}
		if o.Name <= after || strings.HasPrefix(o.Name, tempPrefix) {
			continue
		}
		if !e.IsDir() {
			info, err := e.Info()
			if errors.Is(err, os.ErrNotExist) {
				continue // removed since ReadDir
			}
			if err != nil {
				return err
			}
			o.Size = info.Size()
		}
		if err := visit(o); err != nil {
			return err
		}
	}
	return nil
}

// entries reads a folder page by page. An error is the last element.
func (d directory) entries(folder string) iter.Seq2[fs.DirEntry, error] {
	return func(yield func(fs.DirEntry, error) bool) {
		f, err := os.OpenFile(d.path(folder), os.O_RDONLY|unix.O_DIRECTORY, 0)
		if err != nil {
			yield(nil, err)
			return
		}
		defer f.Close()
		for err == nil {
			var page []fs.DirEntry
			page, err = f.ReadDir(1000)
			for _, e := range page {
				if !yield(e, nil) {
					return
				}
			}
		}
		if !errors.Is(err, io.EOF) {
			yield(nil, err)
		}
	}
}

// Open implements Target.
func (d directory) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	defer ReportIfHung(ctx, d.root)()
	f, err := os.Open(d.path(name))
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("%s: %w", d.path(name), ErrNotFound)
	}
	if err != nil {
		return nil, d.explainRead(err)
	}
	return fileReader{f, ctx, d}, nil
}

// fileReader reads an object of a directory.
type fileReader struct {
	io.ReadCloser
	ctx context.Context
	dir directory
}

func (r fileReader) Read(b []byte) (int, error) {
	defer ReportIfHung(r.ctx, r.dir.root)()
	n, err := r.ReadCloser.Read(b)
	return n, r.dir.explainRead(err)
}

// explainRead recognizes the failure of a single file, such as a bad sector or a checksum error of the file system.
func (d directory) explainRead(err error) error {
	if !errors.Is(err, unix.EIO) {
		return err
	}
	if _, failed := bounded.ReadFile(d.path(IdentityName)); failed != nil {
		return err
	}
	return fmt.Errorf("%w (%w)", ErrUnreadable, err)
}

// Create implements Target. It syncs the content before it links the final name, and syncs the
// folder before it returns.
func (d directory) Create(ctx context.Context, name string, content io.Reader, _ int64) error {
	path := d.path(name)
	if _, err := os.Stat(path); err == nil {
		return fmt.Errorf("%s: %w", path, ErrExists)
	}
	if err := d.makeFolder(filepath.Dir(path)); err != nil {
		return err
	}
	f, err := os.CreateTemp(filepath.Dir(path), tempPrefix+"*")
	if err != nil {
		return d.explain(err)
	}
	defer os.Remove(f.Name()) //nolint:errcheck // RemoveIncomplete removes leftovers
	if _, err = io.Copy(f, contextReader{ctx, content}); err == nil {
		err = f.Sync()
	}
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err := d.publish(f.Name(), path); err != nil {
		return err
	}
	if err := d.syncFolder(filepath.Dir(path)); err != nil {
		// otherwise each attempt would leave an object that the sender does not know about
		return errors.Join(err, os.Remove(path))
	}
	return nil
}

// publish gives a temporary file its final name. It prefers a hard link, which fails if the name
// exists, and falls back to a rename on file systems without links.
func (d directory) publish(temp, path string) error {
	err := d.link(temp, path)
	switch {
	case errors.Is(err, errors.ErrUnsupported) || errors.Is(err, os.ErrPermission):
		return os.Rename(temp, path)
	// NFS retransmits a request whose response was lost, and reports the second attempt's error
	case err == nil || sameFile(temp, path):
		return nil
	case errors.Is(err, os.ErrExist):
		return fmt.Errorf("%s: %w", path, ErrExists)
	}
	return err
}

func sameFile(a, b string) bool {
	first, errFirst := os.Stat(a)
	second, errSecond := os.Stat(b)
	return errFirst == nil && errSecond == nil && os.SameFile(first, second)
}

// makeFolder creates a folder inside the target. It never creates the target's root.
func (d directory) makeFolder(path string) error {
	if _, err := os.Stat(d.root); err != nil {
		return d.explain(err)
	}
	if path == d.root {
		return nil
	}
	err := os.Mkdir(path, 0o700)
	if errors.Is(err, os.ErrExist) {
		return nil
	}
	if err != nil {
		return d.explain(err)
	}
	return d.syncFolder(filepath.Dir(path))
}

func (d directory) explain(err error) error {
	switch {
	case errors.Is(err, os.ErrNotExist):
		return fmt.Errorf("%w; create the directory, or mount its file system", err)
	case errors.Is(err, unix.EROFS):
		return fmt.Errorf("%w; a service can write only where its unit allows: "+
			"run \"systemctl edit kvd\" and add under [Service]: ReadWritePaths=%s "+
			"(for a network file system, name the parent of its mount point instead)", err, d.root)
	}
	return err
}

// Remove implements Target. It also removes the object's folder once that is empty.
func (d directory) Remove(_ context.Context, name string) error {
	path := d.path(name)
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return d.explain(err)
	}
	if folder := filepath.Dir(path); folder != d.root {
		_ = unix.Rmdir(folder) // fails unless the folder is empty
	}
	return nil
}

// RemoveIncomplete implements Target. It needs no ownership check, because only kvd uses
// tempPrefix.
func (d directory) RemoveIncomplete(ctx context.Context, before time.Time, _ func(string) bool) error {
	folders := []string{""}
	for i := 0; i < len(folders); i++ {
		for e, err := range d.entries(folders[i]) {
			if err != nil {
				break // The folder may not be kvd's, such as lost+found.
			}
			if i == 0 && e.IsDir() {
				folders = append(folders, e.Name())
			}
			if !strings.HasPrefix(e.Name(), tempPrefix) {
				continue
			}
			name := filepath.Join(folders[i], e.Name())
			info, err := os.Lstat(d.path(name))
			if err != nil || !info.ModTime().Before(before) {
				continue // the write has finished or may still be running
			}
			if err := errors.Join(ctx.Err(), os.Remove(d.path(name))); err != nil {
				return err
			}
		}
	}
	return nil
}

// syncFolder makes a folder's entries durable. It succeeds on file systems that cannot sync a
// directory, such as VirtualBox shared folders and AFS.
func (d directory) syncFolder(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	if err := d.sync(f); !errors.Is(err, unix.EINVAL) && !errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return nil
}

// contextReader is a reader that fails once its context is canceled.
type contextReader struct {
	ctx  context.Context
	from io.Reader
}

func (r contextReader) Read(b []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.from.Read(b)
}
