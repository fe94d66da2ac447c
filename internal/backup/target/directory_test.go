package target

import (
	"errors"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// TestDirectoryWorksAroundFileSystemLimitations simulates the known limitations of several file systems in turn.
func TestDirectoryWorksAroundFileSystemLimitations(t *testing.T) {
	for name, rule := range map[string]func(*directory){
		"a local one": func(*directory) {},
		"VirtualBox's folders have no links and sync no directory": func(d *directory) {
			d.link = func(string, string) error { return &os.LinkError{Err: unix.EPERM} }
			d.sync = func(*os.File) error { return &os.PathError{Err: unix.EINVAL} }
		},
		"CIFS may have no links": func(d *directory) {
			d.link = func(string, string) error { return &os.LinkError{Err: unix.EOPNOTSUPP} }
		},
		"NFS repeats a link": func(d *directory) {
			d.link = func(from, to string) error { return errors.Join(os.Link(from, to), os.Link(from, to)) }
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := newDirectory(t.TempDir())
			rule(&d)
			checkTargetContract(t, d)
		})
	}
}

// Each attempt to send a snapshot uses a new name, so leftovers would fill the file system.
func TestFailedCreateLeavesNoFile(t *testing.T) {
	d := newDirectory(t.TempDir())
	d.sync = func(*os.File) error { return unix.EIO }
	if err := d.Create(t.Context(), "a", strings.NewReader("x"), 1); !errors.Is(err, unix.EIO) {
		t.Errorf("%v", err)
	}
	if left, err := os.ReadDir(d.root); err != nil || len(left) > 0 {
		t.Errorf("%v, %v", left, err)
	}
}

func TestAnIOErrorIsTheObjectsOnlyIfTheDirectoryWorks(t *testing.T) {
	d := newDirectory(t.TempDir())
	testkit.Must(t, os.Symlink("/proc/self/mem", d.path("a"))) // Reading its first byte fails with EIO.
	for _, works := range []bool{false, true} {
		object := testkit.Value(d.Open(t.Context(), "a"))(t)
		_, err := object.Read(make([]byte, 1))
		object.Close()
		if !errors.Is(err, unix.EIO) || errors.Is(err, ErrUnreadable) != works {
			t.Errorf("the directory works: %t; got the error %v", works, err)
		}
		testkit.Must(t, os.WriteFile(d.path(IdentityName), nil, 0o600))
	}
}
