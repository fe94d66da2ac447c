package vfs

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// TestFailedAllocateFreesSpace fills an ext4 file system. Ext4 keeps the space that a failed
// allocation has reserved, so that other files, such as the store, could not grow.
func TestFailedAllocateFreesSpace(t *testing.T) {
	dir := t.TempDir()
	image, disk := filepath.Join(dir, "image"), filepath.Join(dir, "disk")
	testkit.Must(t, errors.Join(os.WriteFile(image, nil, 0o600), os.Truncate(image, 16<<20), os.Mkdir(disk, 0o700)))
	for _, command := range [][]string{{"mkfs.ext4", "-q", "-F", image}, {"mount", "-o", "loop", image, disk}} {
		if out, err := exec.CommandContext(t.Context(), command[0], command[1:]...).CombinedOutput(); err != nil {
			t.Skipf("no disk to fill: %v: %v: %s", command, err, out)
		}
	}
	defer func() {
		if err := unix.Unmount(disk, 0); err != nil {
			t.Error(err)
		}
	}()
	f := testkit.Value(OS{}.Open(filepath.Join(disk, "f"), os.O_RDWR|os.O_CREATE, 0o600))(t)
	defer f.Close()
	if _, err := f.WriteAt([]byte("kept"), 0); err != nil {
		t.Fatal(err)
	}
	if err := f.Allocate(64 << 20); !errors.Is(err, unix.ENOSPC) {
		t.Fatalf("allocated: %v", err)
	}
	if size, err := f.Size(); err != nil || size != 4 {
		t.Errorf("the file has %d bytes, %v; want 4", size, err)
	}
	if err := os.WriteFile(filepath.Join(disk, "neighbour"), make([]byte, 1<<20), 0o600); err != nil {
		t.Errorf("beside it there is no space: %v", err)
	}
}
