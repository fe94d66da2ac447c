package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"

	"kvd/internal/backup"
)

// newBackup makes what sends backups, if any are configured.
func (m *memberRole) newBackup() (*backup.Sender, error) {
	c := m.config.Backup
	if len(c.Targets) == 0 {
		return nil, nil //nolint:nilnil // as promised
	}
	keys, err := backup.ReadKeys(c.KeyFile)
	if err != nil { // said at once, as the sender looks only when this member leads
		m.log.Error("this member serves, but sends no backup until it can read backup-key-file: put the file there, or correct the option and restart", "error", err)
	}
	machine := m.settings.machineOptions()
	sender, err := backup.New(c.Targets, backup.Options{
		Keys: keys, KeyFile: c.KeyFile, Retention: backup.Retention{All: int(c.KeepAll), Daily: int(c.KeepDaily)}, Verify: m.backupVerifier(),
		MinLeaseTTL: machine.MinLeaseTTL, MaxLearners: machine.MaxLearners,
	}, backup.Dependencies{Replica: m.replica, Log: m.opened.Log, Cluster: m.opened.Cluster, Logger: m.log, Registry: m.registry})
	if err != nil {
		return nil, &ConfigError{err}
	}
	disk := cmp.Or(m.config.Member.WALDir, filepath.Dir(m.opened.Store.Path()))
	m.opened.Log.Reserve(c.KeepLog, func() uint64 {
		if err := roomBeside(disk, 0, backupSpare); errors.Is(err, errNoRoom) {
			return math.MaxUint64 // rather a backup with a gap than a member without a disk
		}
		return sender.Delivered()
	})
	return sender, nil
}

// backupSpare is how much of the disk must be free for the log to be kept for a backup.
const backupSpare = 1 << 30

// backupVerifier returns what restores a backup to prove it, beside the member's data and one at a
// time; nil if that is not wanted.
func (m *memberRole) backupVerifier() func(ctx context.Context, target string) error {
	if m.in.VerifyBackup == nil || !m.config.Backup.Verify {
		return nil
	}
	home := filepath.Dir(filepath.Dir(m.opened.Store.Path()))
	turn := make(chan struct{}, 1)
	return func(ctx context.Context, target string) error {
		select {
		case turn <- struct{}{}:
			defer func() { <-turn }()
		case <-ctx.Done():
			return ctx.Err()
		}
		if err := roomBeside(home, m.opened.Store.Size()*5/4, ownSpare); err != nil {
			return fmt.Errorf("%w: %w; make room, or set backup-verify = false and let \"kvd backup verify\" do it on another host", backup.ErrVerifySkipped, err)
		}
		return m.in.VerifyBackup(ctx, target, m.config.Backup.KeyFile, filepath.Join(home, "kvd", "backup-verify"))
	}
}
