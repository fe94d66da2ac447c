package config

import (
	"fmt"
	"slices"
	"time"

	"kvd/internal/backup"
)

const (
	maxInflight       = 1_000_000
	minDefragInterval = 100 * time.Millisecond // minimum auto-defrag-interval
	minStallTimeout   = time.Second
	maxBackupDays     = 36500
)

// checkSpace validates the options for auditing, defragmentation, load limits and backups.
func checkSpace(c *Config, reject rejectFunc) {
	if !slices.Contains([]string{"none", "writes", "all"}, c.Log.Audit) {
		reject(fmt.Sprintf("%q is unknown", c.Log.Audit), "use none, writes or all", "audit-log")
	}
	if p := c.Store.DefragFreePercent; p > 100 {
		reject(fmt.Sprintf("%d is not a valid percentage", p), "use 0 to 100", "auto-defrag-free-percent")
	}
	if d := c.Store.DefragInterval; d < minDefragInterval {
		suggestion := fmt.Sprintf("use %v or more; auto-defrag-free-percent = 0 disables automatic defragmentation",
			minDefragInterval)
		reject(fmt.Sprintf("%v is too short", d), suggestion, "auto-defrag-interval")
	}
	if n := c.Limits.Inflight; n < 1 || n > maxInflight {
		reject(fmt.Sprintf("%d is not between 1 and %d", n, maxInflight), "the default is 16384", "max-inflight-requests")
	}
	for _, target := range c.Backup.Targets {
		if err := backup.CheckTarget(target); err != nil {
			reject(err.Error(), "", "backup")
			break
		}
	}
	if n := max(c.Backup.KeepAll, c.Backup.KeepDaily); n > maxBackupDays {
		reject(fmt.Sprintf("%d days exceeds the maximum of %d", n, maxBackupDays),
			"backup-keep-all = 0 keeps everything", "backup-keep-all", "backup-keep-daily")
	}
	if d := c.Watch.StallTimeout; d != 0 && d < minStallTimeout {
		reject(fmt.Sprintf("%v is too short", d),
			fmt.Sprintf("use %v or more, or 0 to disable the timeout", minStallTimeout), "watch-stall-timeout")
	}
}
