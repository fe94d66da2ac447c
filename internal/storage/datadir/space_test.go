package datadir

import (
	"testing"

	"golang.org/x/sys/unix"
)

func TestFreeSpaceIsCountedInFragments(t *testing.T) {
	for disk, want := range map[unix.Statfs_t]int64{
		{Bavail: 10, Bsize: 4096, Frsize: 4096}:    4096_0,
		{Bavail: 10, Bsize: 1 << 20, Frsize: 4096}: 4096_0,
		{Bavail: 10, Bsize: 512}:                   512_0,
	} {
		if got := freeBytes(&disk); got != want {
			t.Errorf("blocks of %d, fragments of %d: %d bytes, want %d", disk.Bsize, disk.Frsize, got, want)
		}
	}
}
