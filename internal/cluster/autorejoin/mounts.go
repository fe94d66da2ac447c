package autorejoin

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"kvd/internal/clock"
	"kvd/internal/datadir"
	"kvd/internal/member"
	"kvd/internal/notice"
	"kvd/internal/wal"
)

// This file tells a disk that is not mounted from one that was wiped.

// AwaitMounts waits while a file system that held the member's data is not mounted, unless an operator
// has prepared a new member. It changes nothing, and calls status with the reason for waiting.
func (h *Host) AwaitMounts(ctx context.Context, status func(string)) error {
	defer h.Notices.Clear(notice.AutoRejoin)
	for {
		mount := h.missingMount()
		if mount == "" || h.hasData() || h.preparedByCommand() {
			return nil
		}
		n := notice.Notice{Mechanism: notice.AutoRejoin, Text: fmt.Sprintf("this member's data was on a file system at %s, which is not mounted; "+
			"mount it, or, if it is gone for good, %s", mount, Self{BuiltinCA: h.BuiltinCA}.remedy())}
		h.Notices.Post(n.Mechanism, notice.Blocked, n.Text)
		status(n.String())
		if err := clock.Sleep(ctx, maxPause); err != nil {
			return err
		}
	}
}

// hasData reports whether the WAL and the database exist, as they do after the data was moved.
func (h *Host) hasData() bool {
	_, err := os.Stat(h.Member.Paths().Database)
	return err == nil && wal.Exists(h.Member.Paths().Log)
}

// mounts returns the value of record.Mounts.
func (h *Host) mounts() (all map[string]string) {
	for _, dir := range []string{h.Member.DataDir, h.Member.WALDir} {
		if mount := datadir.MountPointOf(dir); dir != "" && mount != "" && mount != "/" {
			if all == nil {
				all = map[string]string{}
			}
			all[dir] = mount
		}
	}
	return all
}

// missingMount returns a mount point in the record on which nothing is mounted now, or "". The member's
// data then seems lost, but is probably intact.
func (h *Host) missingMount() string {
	known, _ := h.readRecord() // Prepare reports an error.
	for _, dir := range []string{h.Member.DataDir, h.Member.WALDir} {
		if mount := known.Mounts[dir]; mount != "" && datadir.MountPointOf(mount) != mount {
			return mount
		}
	}
	return ""
}

// CheckNotSuperseded returns the member's ID and an error if the data belongs to a member that this host
// has replaced since. Such data reappears when a disk is mounted over the directory of its successor. It
// lacks the writes since the replacement, and enough such members would form a second cluster.
func (h *Host) CheckNotSuperseded() (member.ID, error) {
	dir := h.Member.Paths().Log
	known, _ := h.readRecord() // An unreadable record shows nothing.
	id, unreadable := wal.IdentityOf(dir)
	info, err := os.Stat(dir)
	if unreadable != nil || err != nil {
		return 0, nil //nolint:nilerr // opening the data reports the error
	}
	isAnotherMember := member.ClusterID(id.Cluster) == known.Cluster && member.ID(id.Member) != known.Member
	if !isAnotherMember || !info.ModTime().Before(known.Since) { // Newer data comes from a command or a restore.
		return 0, nil
	}
	return member.ID(id.Member), fmt.Errorf("the data in %s belongs to member %s, but this host has run member %s since %s; "+
		"if a disk was mounted over that member's data, unmount it; to use this older data anyway, delete %s",
		h.Member.DataDir, member.ID(id.Member), known.Member, known.Since.Format(time.RFC3339), filepath.Join(h.Dir, recordFile))
}
