package bootstrap

import (
	"context"
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// defragment defragments the database if that would free at least o.DefragmentFrom bytes.
func (m *Member) defragment(ctx context.Context, o *Options) error {
	if o.DefragmentFrom <= 0 {
		return nil
	}
	const mib = 1 << 20
	size := m.Store.Size()
	used := m.Store.InUse()
	log := o.Logger.With("current-db-size-bytes", size, "current-db-size-in-use-bytes", used)
	if size-used < o.DefragmentFrom {
		log.Info("skipping defragmentation", "bootstrap-defrag-threshold-bytes", o.DefragmentFrom)
		return nil
	}
	o.Progress(fmt.Sprintf("defragmenting the database: %d MiB of %d MiB are free", (size-used)/mib, size/mib))
	log.Info("defragmenting the database")
	err := m.Store.Defragment(ctx)
	if errors.Is(err, unix.ENOSPC) { // the copy was removed and the database is unchanged
		log.Warn("skipped defragmentation at startup: not enough disk space for a copy of the database", "error", err)
		return nil
	}
	if err != nil {
		return fmt.Errorf("defragment the database at start (bootstrap-defrag-threshold-megabytes): %w", err)
	}
	o.Logger.Info("finished defragmenting the database", "current-db-size-bytes", m.Store.Size(), "freed-bytes", size-m.Store.Size())
	return nil
}
