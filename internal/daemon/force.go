package daemon

import (
	"context"
	"log/slog"
	"os"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/storage/wal"
)

// forceOptionInterval is how often the configuration file is read while it sets force-new-cluster.
const forceOptionInterval = time.Second

// watchForceOption waits until force-new-cluster has been removed from the configuration file, and
// then lets the option take effect again. Otherwise, if an operator removed the option without
// restarting the member, and set it again at the next quorum loss, it would be ignored.
func watchForceOption(ctx context.Context, c *config.Config, log *slog.Logger) {
	const option = "force-new-cluster"
	if !c.Unsafe.ForceNewCluster || c.Origin(option).Layer != config.FromFile {
		return
	}
	// A file that is being rewritten can look empty, so it must lack the option twice in a row.
	for absent := 0; absent < 2; {
		if clock.Sleep(ctx, forceOptionInterval) != nil {
			return
		}
		absent++
		now, err := config.LoadForTools([]string{"--config-file=" + c.File}, os.Environ(), os.ReadFile)
		if err != nil || now.Unsafe.ForceNewCluster {
			absent = 0
		}
	}
	o := identityOptions(c)
	if err := o.Paths().ForgetForced(); err != nil {
		log.Warn("failed to record that force-new-cluster was removed from the configuration; restart the member", "error", err)
	}
}

// memberStatusHandler returns the handler that describes a member to "kvd cluster recover" and to its leader.
func memberStatusHandler(r *replica.Replica, log *wal.Log, c *config.Config) func() peer.MemberStatus {
	return func() peer.MemberStatus {
		s := peer.MemberStatus{HasLeader: r.Status().Leader != 0, Backup: c.Backup.Targets, EncryptsBackup: c.Backup.KeyFile != ""}
		// These calls fail only if a leader truncates the log between them. The position is then
		// irrelevant, because the cluster has quorum.
		s.Log.Index, _ = log.LastIndex()
		s.Log.Term, _ = log.Term(s.Log.Index)
		return s
	}
}
