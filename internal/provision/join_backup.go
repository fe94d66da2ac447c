package provision

import (
	"context"
	"slices"
	"strings"

	"kvd/internal/config"
)

const backupOption = "backup"

// adoptBackup replaces the backup targets of a new member with the cluster's, which change when the
// cluster is restored. The old targets belong to the old cluster. A host without a target gets none,
// because its service may lack the access that a target needs.
func (j *join) adoptBackup(ctx context.Context, shared map[string]string) error {
	own, theirs := j.config.Backup.Targets, shared[backupOption]
	if j.data.member != 0 || len(own) == 0 || theirs == "" || sameURLs(own, strings.Split(theirs, ",")) {
		return nil
	}
	changes, problems := j.config.Diff([]config.Setting{{Name: backupOption, Value: theirs}}, config.Overwrite)
	if len(problems) > 0 {
		j.Printf("Warning: the cluster's backup target is %s, but this host's cannot be changed: %v", theirs, problems[0])
		return nil
	}
	if moved, err := j.followBackup(ctx, j, strings.Split(theirs, ",")); moved {
		return err
	}
	j.Printf("The backup target changes from %s to the cluster's, %s.", strings.Join(own, ","), theirs)
	if slices.ContainsFunc(strings.Split(theirs, ","), func(target string) bool { return isNewDirectory(target, own) }) {
		j.Printf("Make sure that the service can write to it (ReadWritePaths=).")
	}
	return j.config.write(replacedComment, changes...)
}

// warnOfMissingBackup tells the user how to give this host the cluster's backup targets, if it has none.
// Adopting them is not safe: without the cluster's backup-key-file, the host would upload plaintext.
func (j *join) warnOfMissingBackup(shared map[string]string) {
	theirs := shared[backupOption]
	if theirs == "" || len(j.config.Backup.Targets) > 0 {
		return
	}
	j.Printf("\nWarning: the cluster has a continuous backup, but this host does not. BACKUPS STOP WHILE THIS MEMBER LEADS.\n"+
		"Add this line to %s:\n\n  backup = [\"%s\"]\n\n"+
		"Copy backup-key-file, the credentials and the unit's ReadWritePaths= from another host, if it has them.\nThen run \"systemctl restart %s\".",
		j.config.path, strings.ReplaceAll(theirs, ",", `", "`), j.service.unit)
}

// isNewDirectory reports whether target is a directory outside all of the old targets.
func isNewDirectory(target string, old []string) bool {
	return strings.HasPrefix(target, "file:") && !slices.ContainsFunc(old, func(parent string) bool {
		return strings.HasPrefix(target+"/", strings.TrimSuffix(parent, "/")+"/")
	})
}
