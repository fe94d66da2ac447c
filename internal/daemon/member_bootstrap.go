package daemon

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/ship"
	"kvd/internal/backup/target"
	"kvd/internal/storage/datadir"
)

// backupProbeTimeout is how long the first start of an initial member waits for each backup target.
const backupProbeTimeout = 5 * time.Second

// checkBootstrap can reject the first start of an initial member. A backup shows that the cluster has existed, so
// a member without data has lost it, unless it merely starts later than the others. Unless every target is
// seen to be empty, the sender must repeat the check before it uploads.
func (m *memberRole) checkBootstrap(ctx context.Context, isLate func() bool) error {
	if err := m.checkRootPassword(); err != nil {
		return err
	}
	allEmpty := true
	for _, url := range m.config.Backup.Targets {
		name := target.DisplayURL(url)
		exists, err := probeBackup(ctx, url)
		allEmpty = allEmpty && err == nil && !exists
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil:
			m.logger.Warn("cannot check whether the backup target already holds a backup; starting without that check",
				"target", name, "error", err)
		case !exists:
		case isLate(): // Ask after the listing, because members that start together may have uploaded meanwhile.
			return m.markBackupUnchecked()
		default:
			return &ConfigError{fmt.Errorf("this member has no data and would bootstrap an empty cluster, but %s already holds a backup; "+
				"if other members still have their data, start them first; "+
				"if the data is lost, run \"kvd cluster recover --from\" with that target; "+
				"a new cluster needs its own prefix: set backup to another location, such as %s, or move the old backup away",
				name, target.SiblingURL(url))}
		}
	}
	if allEmpty {
		return nil
	}
	return m.markBackupUnchecked()
}

// markBackupUnchecked runs before the WAL is created, so that no crash can leave a member without the mark.
func (m *memberRole) markBackupUnchecked() error {
	layout := identityOptions(m.config)
	dir := layout.Paths().Own
	if err := datadir.MkdirAllOwn(dir); err != nil {
		return fmt.Errorf("create the data directory: %w", err)
	}
	if err := ship.MarkUnchecked(dir); err != nil {
		return fmt.Errorf("record that the backup target was not checked: %w", err)
	}
	return nil
}

// probeBackup reports whether a target holds a snapshot. It returns soon even if the target's file system hangs.
func probeBackup(ctx context.Context, url string) (bool, error) {
	at, err := target.Parse(url)
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, backupProbeTimeout)
	defer cancel()
	type result struct {
		exists bool
		err    error
	}
	r, hung := target.AbandonIfHung(ctx, time.Second, func() result {
		exists, err := backup.HasSnapshot(ctx, at)
		return result{exists, err}
	})
	return r.exists, cmp.Or(hung, r.err)
}
