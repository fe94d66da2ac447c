package daemon

import (
	"path/filepath"

	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/storage/vfs"
)

// sharedSettings returns the options that a joining host copies from this member, keyed by name.
func sharedSettings(c *config.Config) map[string]string {
	shared := map[string]string{}
	isShared := vfs.Exists(filepath.Join(c.Member.DataDir, pki.TLSDirectory, pki.SharedFile))
	if isShared && c.Given("auto-compaction-retention") {
		shared["auto-compaction-mode"] = c.Compaction.Mode
		shared["auto-compaction-retention"] = c.Compaction.Retention
	}
	if c.Healing.AutoRejoin {
		shared["auto-rejoin"] = "true"
	}
	if c.Healing.Autopilot {
		shared["autopilot"] = "true"
	}
	if c.Given("dead-after") {
		shared["dead-after"] = c.Healing.DeadAfter.String()
	}
	return shared
}
