package provision

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/state/member"
)

const backupOption = "backup"

// adoptBackup replaces the backup targets of a new member with the cluster's, which change when the
// cluster is restored. The old targets belong to the old cluster. A host that has no target does
// not adopt the cluster's, because its service may lack the access that a target needs.
func (j *join) adoptBackup(ctx context.Context, response *pki.JoinResponse) error {
	own := j.config.Backup.Targets
	theirs := response.Settings[backupOption]
	if j.hasData() || len(own) == 0 || theirs == "" || member.SameURLs(own, strings.Split(theirs, ",")) {
		return nil
	}
	if err := checkAdoptable(ctx, own, strings.Split(theirs, ","), response.ClusterID); err != nil {
		j.Printf("Warning: this host keeps its backup target, "+
			"and does not adopt the target of the member that accepted its join request: %v.", err)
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
	if slices.ContainsFunc(strings.Split(theirs, ","), func(url string) bool { return isNewDirectory(url, own) }) {
		j.Printf("Make sure that the service can write to it (ReadWritePaths=).")
	}
	return j.config.write(replacedComment, changes...)
}

// checkAdoptable returns an error if this host must not replace its backup targets (own) with those
// of another member (theirs). That member may have missed the change of targets after a restore. A
// target that this command cannot read is accepted, unless adopting it would undo such a change.
// The argument cluster is the ID of that member's cluster, or 0 if it is unknown.
func checkAdoptable(ctx context.Context, own, theirs []string, cluster member.ClusterID) error {
	for _, url := range theirs {
		owner := ownerOfTarget(ctx, url)
		name := target.DisplayURL(url)
		switch newer := newerTarget(name, own); {
		case owner != "" && owner != cluster.String():
			return fmt.Errorf("%s belongs to cluster %s, not to %s; correct the option backup on that member's host", name, owner, cluster)
		case owner == "" && newer != "":
			return fmt.Errorf("%s is older than %s, and this command cannot read which cluster it belongs to; "+
				"set backup to the same value on all hosts", name, newer)
		}
	}
	return nil
}

// ownerOfTarget returns the ID of the cluster whose backup is in a target, or "" if that is unknown.
func ownerOfTarget(ctx context.Context, url string) string {
	at, err := target.Parse(url)
	if err != nil {
		return ""
	}
	// Ignore an error, because this command may lack the credentials that the service has.
	owner, _ := askTarget(ctx, func(ctx context.Context) string {
		id, _ := backup.ReadIdentity(ctx, at)
		return id.Cluster
	})
	return owner
}

// warnOfMissingBackup warns if this host has backup targets and the cluster has none, or the
// reverse. It is not safe to adopt the cluster's targets: without the cluster's backup-key-file,
// the host would upload plaintext.
func (j *join) warnOfMissingBackup(shared map[string]string) {
	own := j.config.Backup.Targets
	theirs := shared[backupOption]
	if theirs == "" && len(own) > 0 && j.replacement != nil {
		j.Printf("\nWarning: this host has a backup target, but the member that accepted its join request does not. "+
			"BACKUPS STOP WHILE THAT MEMBER LEADS.\n"+
			"Set backup to the same value on all hosts, and restart them one at a time. A restored cluster needs a new location\n"+
			"if %s has the backup of the old cluster.", target.DisplayURL(own[0]))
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

// isNewDirectory reports whether url is a directory outside all of the old targets.
func isNewDirectory(url string, old []string) bool {
	return strings.HasPrefix(url, "file:") && !slices.ContainsFunc(old, func(parent string) bool {
		return strings.HasPrefix(url+"/", strings.TrimSuffix(parent, "/")+"/")
	})
}
