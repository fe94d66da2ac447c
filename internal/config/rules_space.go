package config

import (
	"fmt"
	"slices"
	"time"

	"kvd/internal/backup"
)

const (
	mostInflight   = 1_000_000
	leastDefrag    = 100 * time.Millisecond // between two looks
	leastStallTime = time.Second
	mostBackupDays = 36500
)

// checkSpace checks how a member looks after its space and its load.
func checkSpace(c *Config, reject rejectFunc) {
	if !slices.Contains([]string{"none", "writes", "all"}, c.Log.Audit) {
		reject(fmt.Sprintf("%q is unknown", c.Log.Audit), "use none, writes or all", "audit-log")
	}
	if p := c.Store.DefragFreePercent; p > 100 {
		reject(fmt.Sprintf("%d is not a part of 100", p), "use 0 to 100", "auto-defrag-free-percent")
	}
	if d := c.Store.DefragInterval; d < leastDefrag {
		reject(fmt.Sprintf("%v is too short", d), fmt.Sprintf("use %v or more; auto-defrag-free-percent = 0 switches it off", leastDefrag), "auto-defrag-interval")
	}
	if n := c.Limits.Inflight; n < 1 || n > mostInflight {
		reject(fmt.Sprintf("%d is not between 1 and %d", n, mostInflight), "leave it out for 16384", "max-inflight-requests")
	}
	for _, target := range c.Backup.Targets {
		if err := backup.CheckTarget(target); err != nil {
			reject(err.Error(), "", "backup")
			break
		}
	}
	if n := max(c.Backup.KeepAll, c.Backup.KeepDaily); n > mostBackupDays {
		reject(fmt.Sprintf("%d days are more than %d", n, mostBackupDays), "backup-keep-all = 0 keeps everything", "backup-keep-all", "backup-keep-daily")
	}
	if d := c.Watch.StallTimeout; d != 0 && d < leastStallTime {
		reject(fmt.Sprintf("%v is too short", d), fmt.Sprintf("use %v or more, or 0 for never", leastStallTime), "watch-stall-timeout")
	}
}
