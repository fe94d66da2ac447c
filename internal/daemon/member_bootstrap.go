package daemon

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
)

// backupProbeTimeout is how long the first start of an initial member waits for each backup target.
const backupProbeTimeout = 5 * time.Second

// checkBootstrap can reject the first start of an initial member. A backup shows that the cluster has existed, so
// a member without data has lost it, unless it merely starts later than the others. A cluster that gets past
// this check still cannot upload to that backup, because it has a new bootstrap time.
func (m *memberRole) checkBootstrap(ctx context.Context, isLate func() bool) error {
	if err := m.checkRootPassword(); err != nil {
		return err
	}
	for _, url := range m.config.Backup.Targets {
		name := target.DisplayURL(url)
		exists, err := probeBackup(ctx, url)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil:
			m.logger.Warn("cannot check whether the backup target already holds a backup; starting without that check",
				"target", name, "error", err)
		case !exists:
		case isLate(): // Ask after the listing, because members that start together may have uploaded meanwhile.
			return nil
		default:
			return &ConfigError{fmt.Errorf("this member has no data and would bootstrap an empty cluster, but %s already holds a backup; "+
				"if other members still have their data, start them first; "+
				"if the data is lost, run \"kvd cluster recover --from\" with that target; "+
				"a new cluster needs its own prefix: set backup to another location, such as %s, or move the old backup away",
				name, target.SiblingURL(url))}
		}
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
