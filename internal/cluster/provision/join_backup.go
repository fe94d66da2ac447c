package provision

import (
	"strings"
)

const backupOption = "backup"

// warnOfMissingBackup warns if this host has backup targets and the cluster has none, or the
// reverse. It is not safe to adopt the cluster's targets: without the cluster's backup-key-file,
// the host would upload plaintext.
func (j *join) warnOfMissingBackup(shared map[string]string) {
	own := j.config.Backup.Targets
	theirs := shared[backupOption]
	if theirs == "" && len(own) > 0 && j.replacement != nil {
		j.Printf("\nWarning: this host has a backup target, but the member that accepted its join request does not. " +
			"BACKUPS STOP WHILE THAT MEMBER LEADS.\n" +
			"Set backup to the same value on all hosts, and restart them one at a time.")
	}
	if theirs == "" || len(own) > 0 {
		return
	}
	j.Printf("\nWarning: the cluster has a continuous backup, but this host does not. BACKUPS STOP WHILE THIS MEMBER LEADS.\n"+
		"Add this line to %s:\n\n  backup = [\"%s\"]\n\n"+
		"Copy backup-key-file, the credentials and the unit's ReadWritePaths= from another host, if it has them.\n"+
		"Then run \"systemctl restart %s\".",
		j.config.path, strings.ReplaceAll(theirs, ",", `", "`), j.service.unit)
}
