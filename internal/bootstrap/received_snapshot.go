package bootstrap

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"kvd/internal/base/atomicfile"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
)

// receivedSuffix is the name suffix of a database received from the leader. As in etcd, it follows
// the index of the last entry in 16 hexadecimal digits.
const receivedSuffix = ".snap.db"

// recoverReceivedSnapshot completes a snapshot installation that a crash interrupted: the WAL
// already starts after the snapshot, but the received database has not replaced the old one. If the
// received file is missing, it does nothing, and checkLogMatchesStore reports the error.
func (m *Member) recoverReceivedSnapshot(o *Options) error {
	start := m.Log.Start().Index
	held := uint64(0)
	if m.Store != nil {
		at, err := m.consistentIndex()
		if err != nil {
			return err
		}
		held = at.Index
	}
	snapshot := o.Paths().ReceivedSnapshot(start)
	if _, err := os.Stat(snapshot); held >= start || errors.Is(err, os.ErrNotExist) {
		return nil
	}
	o.Progress("installing the leader's snapshot")
	o.Logger.Info("Recovering from snapshot backend", "consistent-index", held, "snapshot-index", start, "path", snapshot)
	if err := checkReceivedSnapshot(o, snapshot, start); err != nil {
		return err
	}
	if m.Store != nil {
		err := m.Store.Close()
		m.Store = nil
		if err != nil {
			return fmt.Errorf("close the database: %w", err)
		}
	}
	if err := atomicfile.Rename(snapshot, o.Paths().Database); err != nil {
		return fmt.Errorf("install the leader's snapshot: %w", err)
	}
	return m.openStore(o)
}

// checkReceivedSnapshot reads the whole snapshot to verify it before it replaces the database.
func checkReceivedSnapshot(o *Options, snapshot string, index uint64) error {
	plain := o.Store
	plain.ReadOnly = true
	plain.Mlock = false
	file, err := store.Open(snapshot, plain)
	if err != nil {
		return fmt.Errorf("open the snapshot that the leader sent: %w; "+
			"if it cannot be put back, remove this member from its cluster and add it again with an empty directory", err)
	}
	read := Member{Store: file}
	at, err := read.consistentIndex()
	if err := errors.Join(err, read.checkVersion(o), file.Close()); err != nil {
		return fmt.Errorf("read the snapshot that the leader sent, %s: %w", snapshot, err)
	}
	if at.Index < index {
		return fmt.Errorf("%w: the snapshot %s that the leader sent ends at entry %d, before the index in its name; "+
			"remove this member from its cluster and add it again with an empty directory",
			ErrInconsistent, snapshot, at.Index)
	}
	return nil
}

// removeReceivedSnapshots removes all received snapshots. The database must already match the WAL, so
// that the WAL depends on none of them. A leader that resends its message also resends the database.
func removeReceivedSnapshots(o *Options) error {
	snapshots, err := vfs.Glob(filepath.Join(o.Paths().Snap, "*"+receivedSuffix))
	if err != nil {
		return err
	}
	for _, path := range snapshots {
		_, err := strconv.ParseUint(strings.TrimSuffix(filepath.Base(path), receivedSuffix), 16, 64)
		if err != nil {
			continue
		}
		if err := os.Remove(path); err != nil {
			return fmt.Errorf("remove a left-over file: %w", err)
		}
	}
	return nil
}
