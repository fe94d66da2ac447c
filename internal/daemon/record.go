package daemon

import (
	"cmp"
	"log/slog"
	"os"

	"kvd/internal/config"
	"kvd/internal/daemon/record"
	"kvd/internal/storage/datadir"
	"kvd/internal/systemd"
)

// recordDir returns the directory of the service's record, or "" if the process keeps none. Outside the
// packaged units, only a member with auto-rejoin has a directory that outlives its data.
func recordDir(c *config.Config) string {
	dir := systemd.RecordDirectory(os.Getenv)
	if dir == "" && c.Healing.AutoRejoin && checkRejoinDir(c) == nil {
		return rejoinDir(c, os.Getenv)
	}
	return dir
}

// checkRecord returns an error if the start would contradict what the service has served before.
func checkRecord(c *config.Config) error {
	dir := recordDir(c)
	if dir == "" {
		return nil
	}
	return record.Check(dir, c)
}

// validateRecord is checkRecord for a command, which may run outside the service.
func validateRecord(c *config.Config, asService bool) error {
	if _, packaged := config.UnitDirectories(cmp.Or(c.File, config.DefaultFile)); asService || packaged == "" {
		return checkRecord(c)
	}
	return record.CheckFromOutside(c)
}

// saveRecord stores the service's record. A failure does not stop the process, because the record
// protects only later starts.
func saveRecord(c *config.Config, kind datadir.Kind, log *slog.Logger) {
	dir := recordDir(c)
	if dir == "" {
		return
	}
	if err := record.Save(dir, c, kind); err != nil {
		log.Warn("failed to save the service's record, so the next start may not notice a missing disk or configuration file",
			"directory", dir, "error", datadir.Explain(err))
	}
}
