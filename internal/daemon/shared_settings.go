package daemon

import (
	"os"
	"path/filepath"

	"kvd/internal/config"
	"kvd/internal/pki"
)

// sharedSettings returns the options that a joining host copies from this member, keyed by name.
func sharedSettings(c *config.Config) map[string]string {
	shared := map[string]string{}
	_, err := os.Stat(filepath.Join(c.Member.DataDir, pki.TLSDirectory, pki.SharedFile))
	if err == nil && c.Given("auto-compaction-retention") {
		shared["auto-compaction-mode"], shared["auto-compaction-retention"] = c.Compaction.Mode, c.Compaction.Retention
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
