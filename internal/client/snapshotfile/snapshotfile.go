// Package snapshotfile downloads a member's database snapshot to a file and verifies its checksum.
package snapshotfile

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"os"
	"time"

	"github.com/dustin/go-humanize"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"kvd/internal/base/atomicfile"
)

// Options configures a download.
type Options struct {
	Endpoint string    // the client's endpoint, used only for logging
	Stdout   io.Writer // receives the snapshot if the path leads to standard output
	Tee      io.Writer // if not nil, receives a copy of the downloaded bytes
	Logger   *zap.Logger

	// Inspect is called once the member has begun a snapshot. It returns the total for StartProgress, or 0 if that
	// is unknown, and whether the snapshot is outdated and must be requested again.
	Inspect func() (size int64, isOutdated bool)
	// StartProgress is called when the transfer begins.
	StartProgress func(total int64) Progress
}

// Progress displays the progress of a download. It receives a copy of the downloaded bytes.
type Progress interface {
	io.Writer
	// Clear removes the display when the transfer has ended.
	Clear()
}

// Save downloads a snapshot to path and returns the server's storage version. It writes to
// path.part, verifies the checksum, syncs the file and then renames it. If path is not a regular
// file, such as a pipe, Save writes to it directly.
func Save(ctx context.Context, o Options, c *clientv3.Client, path string) (server string, err error) {
	if _, err := atomicfile.Find(path); err != nil {
		return "", fmt.Errorf("could not open %s (%w)", path, err)
	}
	to, err := atomicfile.Create(path, atomicfile.Options{
		Stdout: o.Stdout, Private: true,
		CreateTemp: func(path string) (*os.File, error) { return openPart(path + ".part") },
	})
	if err != nil {
		return "", err
	}
	defer to.Discard()
	if !to.Stream {
		o.Logger.Info("created temporary db file", zap.String("path", to.Temp.Name()))
	}
	version, err := downloadSnapshot(ctx, o, c, to)
	if err != nil {
		return "", err
	}
	if err := to.Commit(); err != nil {
		return "", fmt.Errorf("could not save %s: %w", path, err)
	}
	if !to.Stream {
		o.Logger.Info("saved", zap.String("path", path))
	}
	return version, nil
}

// downloadSnapshot streams a snapshot to a writer and verifies its checksum.
func downloadSnapshot(ctx context.Context, o Options, c *clientv3.Client, to io.Writer) (server string, err error) {
	start := time.Now()
	resp, err := c.SnapshotWithVersion(ctx)
	if err != nil {
		return "", err
	}
	expected, isOutdated := o.Inspect()
	if isOutdated {
		resp.Snapshot.Close()
		if resp, err = c.SnapshotWithVersion(ctx); err != nil {
			return "", err
		}
	}
	defer resp.Snapshot.Close()
	o.Logger.Info("fetching snapshot", zap.String("endpoint", o.Endpoint))

	if o.Tee != nil {
		to = io.MultiWriter(to, o.Tee)
	}
	sum := newTrailingHash()
	progress := o.StartProgress(expected)
	size, err := io.Copy(io.MultiWriter(to, sum, progress), resp.Snapshot)
	progress.Clear()
	if err != nil {
		return "", fmt.Errorf("could not write snapshot: %w", err)
	}
	if err := sum.check(size); err != nil {
		return "", err
	}
	o.Logger.Info("fetched snapshot",
		zap.String("endpoint", o.Endpoint),
		zap.String("size", humanize.Bytes(uint64(size))),
		zap.Duration("took", time.Since(start)),
		zap.String("etcd-version", resp.Version),
	)
	return resp.Version, nil
}

// openPart creates and locks the temporary file for a download. It removes an existing file unless
// another download has locked it. Two downloads into one file would corrupt it unnoticed, because
// each computes its checksum from the stream and not from the file.
func openPart(part string) (*os.File, error) {
	busy := fmt.Errorf("another snapshot is being saved to %s", part)
	if info, err := os.Lstat(part); err == nil {
		if info.Mode().IsRegular() {
			left, err := os.OpenFile(part, os.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
			if err == nil {
				defer left.Close()
				err = unix.Flock(int(left.Fd()), unix.LOCK_EX|unix.LOCK_NB)
			}
			if errors.Is(err, unix.EWOULDBLOCK) {
				return nil, busy
			}
		}
		if err := os.Remove(part); err != nil {
			return nil, fmt.Errorf("could not remove the existing %s (%w)", part, err)
		}
	}
	f, err := os.OpenFile(part, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return nil, busy
	}
	if err != nil {
		return nil, fmt.Errorf("could not open %s (%w)", part, err)
	}
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if err == nil { // another download may have removed the file before it was locked
		mine, _ := f.Stat() // SameFile returns false for nil
		if now, _ := os.Lstat(part); !os.SameFile(mine, now) {
			err = unix.EWOULDBLOCK
		}
	}
	if errors.Is(err, unix.EWOULDBLOCK) { // any other error means that the file system does not support locks
		f.Close()
		return nil, busy
	}
	return f, nil
}

// trailingHash computes the SHA-256 of everything written to it except the last 32 bytes. Those
// bytes are the checksum that the server appends to the database.
type trailingHash struct {
	hash hash.Hash
	last []byte // the most recent bytes, at most sha256.Size
}

func newTrailingHash() *trailingHash { return &trailingHash{hash: sha256.New()} }

func (t *trailingHash) Write(b []byte) (int, error) {
	t.last = append(t.last, b...)
	if over := len(t.last) - sha256.Size; over > 0 {
		t.hash.Write(t.last[:over])
		t.last = append(t.last[:0], t.last[over:]...)
	}
	return len(b), nil
}

// check compares the computed hash with the trailing checksum. A database's size is a multiple of
// 512 bytes, so a complete snapshot is exactly 32 bytes longer than such a multiple.
func (t *trailingHash) check(size int64) error {
	if size%512 != sha256.Size {
		return fmt.Errorf("sha256 checksum not found [bytes: %d]", size)
	}
	if got := t.hash.Sum(nil); !bytes.Equal(got, t.last) {
		return fmt.Errorf("sha256 checksum mismatch: the server sent %x, but the received data has %x; "+
			"nothing was saved, retry the download", t.last, got)
	}
	return nil
}
