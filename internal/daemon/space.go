package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync/atomic"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/base/prose"
	"kvd/internal/health"
	"kvd/internal/replica/maintenance"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/store"
	"kvd/internal/systemd"
)

// spaceMonitor tracks how full the database and its disk are.
type spaceMonitor struct {
	store      *store.File
	quota      int64 // in bytes; 0 or less means no quota
	indexQuota int64 // in bytes; 0 means no quota
	autoDisarm bool
	logger     *slog.Logger
	fill       atomic.Uint32 // the last reported maintenance.Fill
	ofIndex    atomic.Bool   // fill refers to the index, not to the database
	children   *childRunner  // runs the processes that build copies of the database; nil if no backup is configured
	disks      diskMonitor
}

func newSpaceMonitor(m *memberRole) *spaceMonitor {
	// The directories of the database and the WAL may be mount points or links within the data directory.
	databaseDir := filepath.Dir(m.opened.Store.Path())
	dirs := []string{databaseDir, cmp.Or(m.config.Member.WALDir, filepath.Join(filepath.Dir(databaseDir), "wal"))}
	return &spaceMonitor{
		store: m.opened.Store, quota: m.config.Store.QuotaBytes, indexQuota: m.settings.indexQuota(),
		autoDisarm: m.config.Store.AutoDisarm, logger: m.logger,
		disks: diskMonitor{dirs: dirs, spaceOf: datadir.SpaceOf, logger: m.logger},
	}
}

// measure returns the database's space usage for maintenance. pending is the number of bytes
// waiting to be written to it.
func (s *spaceMonitor) measure(pending int) maintenance.Space {
	size := s.store.Size()
	used := s.store.InUse()
	return maintenance.Space{Used: used + int64(pending), Size: size, Free: size - used}
}

// reportFill logs when the database approaches or reaches its quota, and when it is back below the
// warning level.
func (s *spaceMonitor) reportFill(fill maintenance.Fill, usage maintenance.Usage) {
	was := maintenance.Fill(s.fill.Swap(uint32(fill)))
	used := usage.Database
	s.ofIndex.Store(fill != maintenance.Plenty && usage.IndexIsFuller)
	if s.ofIndex.Load() {
		s.reportIndex(was, fill, usage.Index)
		return
	}
	report := func(level slog.Level, text, id string) {
		s.logger.LogAttrs(context.Background(), level, text, systemd.Message(id),
			slog.Int64("bytes", used), slog.Int64("quota", s.quota), slog.String("in-use", prose.Bytes(used)+" of "+prose.Bytes(s.quota)))
	}
	switch {
	case fill == maintenance.Exhausted && s.autoDisarm:
		report(slog.LevelError,
			"the database is full: writes are rejected until keys are deleted or compacted, or the quota is raised",
			systemd.MessageSpaceFull)
	case fill == maintenance.Exhausted:
		report(slog.LevelError,
			"the database is full: writes are rejected until space is freed and the alarm is cleared with 'kvctl alarm disarm'",
			systemd.MessageSpaceFull)
	case fill > was:
		report(slog.LevelWarn, "the database is nearly full: compact or delete keys, or raise quota-backend-bytes", systemd.MessageSpaceLow)
	case fill == maintenance.Plenty:
		report(slog.LevelInfo, "the database is no longer near its quota", systemd.MessageSpaceEnough)
	}
}

// reportIndex is the variant of reportFill for when the index is closer to its quota than the
// database.
func (s *spaceMonitor) reportIndex(was, fill maintenance.Fill, used int64) {
	log := s.logger.With("bytes", used, "quota", s.indexQuota, "in-use", prose.Bytes(used)+" of "+prose.Bytes(s.indexQuota))
	log = log.With("advice", "delete at most a fifth of the keys at a time, because deletions also need memory")
	switch {
	case fill == maintenance.Exhausted && s.autoDisarm:
		log.Error("the index is full: writes are rejected until keys are deleted and compacted, " +
			"or the memory limit or quota-index-bytes is raised")
	case fill == maintenance.Exhausted:
		log.Error("the index is full: writes are rejected until keys are deleted and compacted, " +
			"and the alarm is cleared with 'kvctl alarm disarm'")
	case fill > was:
		log.Warn("the index is nearly full: delete keys and compact, or raise the memory limit or quota-index-bytes")
	}
}

// statusNote returns the text that the status line shows about space: how much of the quota is in
// use, and whether an operator must act.
func (s *spaceMonitor) statusNote() string {
	text := prose.Bytes(s.store.InUse())
	if s.quota > 0 {
		text += " of " + prose.Bytes(s.quota)
	}
	text += " in use"
	switch maintenance.Fill(s.fill.Load()) {
	case maintenance.Exhausted:
		text += ", FULL: writes are rejected"
	case maintenance.Low:
		text += ", nearly full"
	}
	if s.ofIndex.Load() {
		text += " (the index's memory quota)"
	}
	return text
}

// The disk space, in bytes, that must remain free for the WAL when the database is copied.
const (
	automaticCopyReserve = 256 << 20 // for copies that the member makes on its own initiative
	walReserve           = 64 << 20  // for requested copies; the size of one WAL segment
)

// checkSpaceToDefragment returns an error if the disk cannot hold the copy of the database that an
// automatic defragmentation makes.
func (s *spaceMonitor) checkSpaceToDefragment(bytes int64) error {
	return checkFreeSpace(filepath.Dir(s.store.Path()), bytes, automaticCopyReserve)
}

// checkSpaceToCopy returns an error if the disk cannot hold a copy of the database that a client
// requested or that the leader is sending. A small copy needs a smaller reserve, because it
// finishes before the WAL can grow much.
func (s *spaceMonitor) checkSpaceToCopy(bytes int64) error {
	err := checkFreeSpace(filepath.Dir(s.store.Path()), bytes, min(walReserve, bytes))
	if err == nil || errors.Is(err, errNoSpace) {
		return err
	}
	s.logger.Warn("failed to check the free disk space for a copy of the database", "error", err)
	return nil
}

var errNoSpace = errors.New("not enough disk space")

// checkFreeSpace returns errNoSpace if writing the given number of bytes to dir would leave less
// free space than the reserve.
func checkFreeSpace(dir string, bytes, reserve int64) error {
	free, err := datadir.FreeBytes(dir)
	if err != nil {
		return err
	}
	if free < bytes+reserve {
		return fmt.Errorf("%w: %s has %s free, but %s are needed, including a reserve",
			errNoSpace, dir, prose.Bytes(free), prose.Bytes(bytes+reserve))
	}
	return nil
}

const (
	diskInterval = 2 * time.Second // between checks of the free space and inodes
	// lowDiskBytes is the free space below which a disk is nearly full. The symptom ends one WAL
	// segment higher, so that creating and purging segments does not make it flap.
	lowDiskBytes = automaticCopyReserve
	// lowInodes is the number of free inodes below which a file system is nearly full. For a small
	// file system, the limit is a tenth of its inodes.
	lowInodes = 1000
)

// diskMonitor reports file systems that are running out of space or inodes. It checks them on its own
// goroutine, because statfs can hang, and the readers of the symptoms must not.
type diskMonitor struct {
	dirs    []string
	spaceOf func(dir string) (datadir.Space, error)
	logger  *slog.Logger
	found   atomic.Pointer[health.Problems] // nil before the first check
}

// symptoms returns the result of the latest check. It is safe for concurrent use.
func (d *diskMonitor) symptoms() health.Problems {
	if found := d.found.Load(); found != nil {
		return *found
	}
	return nil
}

// run checks the file systems until ctx is done, and logs when a symptom begins and when all have ended.
func (d *diskMonitor) run(ctx context.Context) error {
	for range clock.NowAndEvery(ctx, diskInterval) {
		before := d.symptoms()
		found := d.check(before)
		d.found.Store(&found)
		for _, s := range found {
			if !before.Has(s.Code) {
				d.logger.Warn("the disk is nearly full, and this member will exit if a write fails; free up disk space", "error", s.Text)
			}
		}
		if len(before) > 0 && len(found) == 0 {
			d.logger.Info("the disk is no longer nearly full")
		}
	}
	return nil
}

// check returns at most one symptom of each kind, for the first directory that has it.
func (d *diskMonitor) check(before health.Problems) (found health.Problems) {
	minBytes := int64(lowDiskBytes)
	if before.Has(health.DiskSpaceLow) {
		minBytes += walReserve
	}
	add := func(code health.Code, dir string, free any) {
		if !found.Has(code) {
			found = append(found, health.New(code, "dir", dir, "free", free))
		}
	}
	for _, dir := range d.dirs {
		space, err := d.spaceOf(dir)
		if err != nil {
			d.logger.Debug("failed to check the free disk space", "error", err)
			continue
		}
		if space.FreeBytes < minBytes {
			add(health.DiskSpaceLow, dir, prose.Bytes(space.FreeBytes))
		}
		if space.FreeInodes < min(lowInodes, space.Inodes/10) {
			add(health.InodesLow, dir, space.FreeInodes)
		}
	}
	return found
}
