package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"strings"

	"kvd/internal/backup"
	"kvd/internal/backup/ship"
	"kvd/internal/limit/memlimit"
	"kvd/internal/state"
	"kvd/internal/storage/store"
)

// newBackup creates the backup sender. It returns nil if no backup is configured.
func (m *memberRole) newBackup() (*ship.Sender, error) {
	c := m.config.Backup
	if len(c.Targets) == 0 {
		return nil, nil
	}
	keys, err := backup.ReadKeys(c.KeyFile)
	if err != nil { // Log this now, because the sender reads the file only while this member is the leader.
		m.logger.Error("cannot read backup-key-file; "+
			"this member serves clients but sends no backup until the file is readable; "+
			"provide the file, or correct the option and restart", "error", err)
	}
	m.space.children = newChildRunner(cmp.Or(m.in.Root, "/"), m.settings.limit, m.opened.Store, m.replica.View)
	machine := m.settings.machineOptions()
	options := ship.Options{
		Keys:         keys,
		KeyFile:      c.KeyFile,
		Retention:    ship.Retention{All: int(c.KeepAll), Daily: int(c.KeepDaily)},
		Verify:       m.backupVerifier(),
		MinLeaseTTL:  machine.MinLeaseTTL,
		MaxLearners:  machine.MaxLearners,
		Forced:       m.opened.Forced(),
		SegmentBytes: m.settings.backupSegmentBytes(),
	}
	deps := ship.Dependencies{
		Replica:          m.replica,
		Log:              m.opened.Log,
		Cluster:          m.opened.Cluster,
		Logger:           m.logger,
		Registry:         m.registry,
		CheckUnencrypted: m.checkNoPeerEncrypts,
	}
	sender, err := ship.New(c.Targets, options, deps)
	if err != nil {
		return nil, &ConfigError{err}
	}
	disk := cmp.Or(m.config.Member.WALDir, filepath.Dir(m.opened.Store.Path()))
	m.opened.Log.Reserve(c.KeepLog, func() uint64 {
		if err := checkFreeSpace(disk, 0, backupReserve); errors.Is(err, errNoSpace) {
			return math.MaxUint64 // A gap in the backup is better than a full disk.
		}
		return sender.Delivered()
	})
	return sender, nil
}

// runBackup runs the sender once the member has caught up. Before that, a new cluster may not have its bootstrap time.
func (m *memberRole) runBackup(ctx context.Context) error {
	select {
	case <-m.caughtUp:
		return m.backup.Run(ctx)
	case <-ctx.Done():
		return nil
	}
}

// checkNoPeerEncrypts returns an error if a connected member has backup-key-file. This member has then
// probably been set up without it by mistake, and must not upload the data unencrypted. The target shows
// this only once a member with the key has been the leader.
func (m *memberRole) checkNoPeerEncrypts(ctx context.Context) error {
	for _, other := range m.replica.View().Members.Members() {
		if other.ID == m.opened.ID || m.transport.ActiveSince(other.ID).IsZero() {
			continue
		}
		for _, url := range other.PeerURLs {
			status, _ := m.transport.Client().MemberStatus(ctx, url) // zero on error, as for etcd
			if status.EncryptsBackup {
				return fmt.Errorf("member %s encrypts the backup, but this member has no backup-key-file; "+
					"set that option on all members or on none", other.Name)
			}
		}
	}
	return nil
}

// backupReserve is the free disk space below which the member stops retaining WAL segments for the
// backup.
const backupReserve = 1 << 30

// newChildRunner returns the runner for a member's backup verifications and restore previews. root
// is Inputs.Root.
func newChildRunner(root string, l memlimit.Limit, file *store.File, view func() *state.View) *childRunner {
	return &childRunner{
		slot:       make(chan struct{}, 1),
		home:       filepath.Dir(filepath.Dir(file.Path())),
		pools:      func() []memlimit.MemoryPool { return memlimit.FindMemoryPools(root, l) },
		indexBytes: func() int64 { return view().Keys.IndexBytes() },
		fileBytes:  file.Size,
	}
}

// backupVerifier returns a function that verifies a backup in a child process, or nil if
// verification is disabled.
func (m *memberRole) backupVerifier() func(ctx context.Context, target, hash string) error {
	if m.in.VerifyBackup == nil || !m.config.Backup.Verify {
		return nil
	}
	return func(ctx context.Context, target, hash string) error {
		_, err := m.space.children.run(ctx, "backup-verify", m.in.VerifyBackup(target, hash, m.config.Backup.KeyFile)...)
		return classifyVerification(err)
	}
}

// classifyVerification wraps a verification error in ship.ErrVerifySkipped, unless the child
// found the backup to be broken. A panic counts as broken, because a restore would run the same
// code on the same data.
func classifyVerification(err error) error {
	const elsewhere = "or set backup-verify = false and run 'kvd backup verify' on another host"
	child, exited := errors.AsType[*childError](err)
	switch {
	case err == nil, exited && (child.status == ExitBackupBroken || strings.HasPrefix(child.message, panicPrefix)):
		return err
	case errors.Is(err, errNoMemory):
		return fmt.Errorf("%w: %w; give the member more memory, %s", ship.ErrVerifySkipped, err, elsewhere)
	case errors.Is(err, errNoSpace):
		return fmt.Errorf("%w: %w; free disk space, %s", ship.ErrVerifySkipped, err, elsewhere)
	}
	return fmt.Errorf("%w: %w", ship.ErrVerifySkipped, err)
}
