package restore

import (
	"cmp"
	"context"
	"fmt"
	"os"

	"github.com/dustin/go-humanize"
	"golang.org/x/sys/unix"

	"kvd/internal/storage/datadir"
)

// NoSpaceError reports that a disk has too little free space for a backup's database.
type NoSpaceError struct{ Needed, Free int64 }

func (e *NoSpaceError) Error() string {
	return fmt.Sprintf("%s are needed, but the disk has only %s free", humanize.Bytes(uint64(e.Needed)), humanize.Bytes(uint64(e.Free)))
}

// checkSpace returns a NoSpaceError if the disk that holds dir has less free space than needed. It
// returns nil if the free space is unknown.
func checkSpace(dir string, needed int64) error {
	if free, err := datadir.FreeBytes(dir); err == nil && free < needed {
		return &NoSpaceError{needed, free}
	}
	return nil
}

// CheckSpace returns a NoSpaceError if the disk that holds dir has no space for the given number of
// copies of the plan's snapshot. Rebuild itself checks for one copy. Snapshots written by kvd 1.4.0
// do not record their size, and always pass.
func (p *Plan) CheckSpace(ctx context.Context, dir string, copies int64) error {
	header, ok, err := p.history.Archive.Authentic(ctx, p.Snapshot)
	if !ok {
		return err
	}
	return checkSpace(dir, copies*header.Bytes)
}

// TempDir returns the directory for temporary databases. It is $TMPDIR or else /var/tmp, because
// /tmp is often in memory.
func TempDir() string {
	if os.Getenv("TMPDIR") == "" && unix.Access("/var/tmp", unix.W_OK) == nil {
		return "/var/tmp"
	}
	return os.TempDir()
}

// MakeTempDir creates a temporary directory for a database. The first argument is the parent
// directory. If it is empty, the parent is TempDir.
func MakeTempDir(in, pattern string) (string, error) {
	return os.MkdirTemp(cmp.Or(in, TempDir()), pattern)
}
