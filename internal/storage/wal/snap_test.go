package wal

import (
	"os"
	"path/filepath"
	"testing"

	"kvd/internal/testkit"
)

// TestCheckSnapFindsDamage flips each bit of a file that etcd wrote, and truncates the file to each
// length. It changes the file in place, because some file systems immediately flush a file that is
// truncated to zero and rewritten.
func TestCheckSnapFindsDamage(t *testing.T) {
	testkit.Slow(t)
	whole := testkit.Value(os.ReadFile("testdata/etcd-3.7.3/0000000000000003-000000000000002e.snap"))(t)
	path := filepath.Join(t.TempDir(), "x.snap")
	testkit.Must(t, os.WriteFile(path, whole, 0o600))
	testkit.Must(t, CheckSnap(path))
	file := testkit.Value(os.OpenFile(path, os.O_RDWR, 0))(t)
	defer file.Close()
	for i, b := range whole {
		for bit := byte(1); bit != 0; bit <<= 1 {
			testkit.Value(file.WriteAt([]byte{b ^ bit}, int64(i)))(t)
			if CheckSnap(path) == nil {
				t.Errorf("byte %d is %02x: reported as intact", i, b^bit)
			}
		}
		testkit.Value(file.WriteAt([]byte{b}, int64(i)))(t)
	}
	testkit.Must(t, CheckSnap(path))
	for size := len(whole) - 1; size >= 0; size-- {
		testkit.Must(t, file.Truncate(int64(size)))
		if CheckSnap(path) == nil {
			t.Errorf("cut to %d bytes of %d: reported as intact", size, len(whole))
		}
	}
}

func TestDumpRejectsEmptySegment(t *testing.T) {
	dir := t.TempDir()
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "0000000000000000-0000000000000000.wal"), make([]byte, 4096), 0o600))
	if err := Dump(dir, func(Record) error { return nil }); err == nil {
		t.Error("a log of zeros is whole")
	}
}
