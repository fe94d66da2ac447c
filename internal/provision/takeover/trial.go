package takeover

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"kvd/internal/bootstrap"
	"kvd/internal/daemon"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// trialDir holds the copy of the member while checkCopy runs.
const trialDir = stateDir + "/trial"

// checkCopy opens a copy of the running member's data as kvd would. A rejection after etcd has stopped
// would be an outage, and in an offline migration it would affect every member.
//
// recent is an observation that has just passed this check, or nil. Its result holds for the same process.
func (p *plan) checkCopy(ctx context.Context, c command, recent *plan) error {
	if recent != nil && recent.etcd.pid == p.etcd.pid {
		p.databaseBytes = recent.databaseBytes
		p.authEnabled = recent.authEnabled
		return nil
	}
	c.Printf("Opening a copy of the data.")
	if !vfs.Exists(stateDir) {
		defer os.Remove(stateDir) //nolint:errcheck // an empty directory does no harm
	}
	defer os.RemoveAll(trialDir) //nolint:errcheck // the next command removes it
	save := func(path string) error { return p.cluster.saveSnapshot(ctx, c, path) }
	if c.Offline { // etcd may have no quorum, which a login requires.
		save = func(path string) error {
			return retryFor(ctx, requestTimeout, func() error { return copyAsSnapshot(p.config.Paths().Database, path) })
		}
	}
	if err := copyMember(p.config.Paths(), trialDir, save); err != nil {
		return fmt.Errorf("copy the data: %w", err)
	}
	var err error
	p.databaseBytes, err = sizeOfDatabase((&bootstrap.Options{DataDir: trialDir}).Paths())
	if err != nil {
		return err
	}
	p.authEnabled, err = daemon.OpenCopy(ctx, p.config, trialDir)
	if err != nil {
		return fmt.Errorf("kvd would not start on a copy of the data in %s: %w", p.config.Member.DataDir, err)
	}
	p.noteClientChanges(p.authEnabled)
	return nil
}

// copyMember copies a running member to the data directory dir. The callback saves a snapshot of the
// database. The WAL is copied afterward, so that it includes every entry that the snapshot does.
func copyMember(from bootstrap.Paths, dir string, saveSnapshot func(path string) error) error {
	to := (&bootstrap.Options{DataDir: dir}).Paths()
	for _, dir := range []string{to.Snap, to.Log, to.Own} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
	}
	if err := saveSnapshot(to.Database); err != nil {
		return err
	}
	info, err := os.Stat(to.Database)
	if err != nil {
		return err
	}
	err = errors.Join(
		os.Truncate(to.Database, info.Size()-sha256.Size), // A snapshot ends with a checksum.
		copyFiles(from.Log, "*.wal", to.Log),
		copyFiles(from.Snap, "*.snap", to.Snap),
		copyFiles(from.Own, "origin", to.Own))
	if err != nil {
		return err
	}
	applied, err := store.VerifyFile(to.Database, store.Options{NoSync: true})
	if err != nil {
		return err
	}
	return trimWAL(to.Log, applied.Index)
}

// copyFiles copies the files of a directory that match a pattern, except those that etcd purges meanwhile.
func copyFiles(from, pattern, to string) error {
	paths, err := vfs.Glob(filepath.Join(from, pattern))
	if err != nil {
		return err
	}
	for _, path := range paths {
		if err := copyFile(path, filepath.Join(to, filepath.Base(path))); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

func copyFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Close())
}

// trimWAL makes the copy of a WAL that was in use match a database that is older. It cuts the copy
// before the first Raft snapshot that is newer than the database, or before a record in the last
// segment that was being written.
func trimWAL(dir string, applied uint64) error {
	segments, err := vfs.Glob(filepath.Join(dir, "*.wal"))
	if err != nil {
		return err
	}
	errNewer := errors.New("the Raft snapshot is newer than the database")
	var last wal.Record
	err = wal.Dump(dir, func(r wal.Record) error {
		last = r
		if r.Kind == wal.KindSnapshot && r.Snapshot.Index > applied {
			return errNewer
		}
		return nil
	})
	file := filepath.Join(dir, last.File)
	end := last.Offset
	if torn, ok := errors.AsType[*wal.CorruptError](err); ok && torn.Offset > 0 && torn.File == segments[len(segments)-1] {
		file, end = torn.File, torn.Offset
	} else if !errors.Is(err, errNewer) {
		return nil // Opening the copy reports any other damage.
	}
	for _, later := range segments[slices.Index(segments, file)+1:] {
		if err := os.Remove(later); err != nil {
			return err
		}
	}
	return os.Truncate(file, end)
}
