package provision

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/apiclient"
	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/config"
	"kvd/internal/member"
	"kvd/internal/pki"
)

const backupOption = "backup"

// adoptBackup replaces the backup targets of a new member with the cluster's, which change when the
// cluster is restored. The old targets belong to the old cluster. A host without a target gets none,
// because its service may lack the access that a target needs.
func (j *join) adoptBackup(ctx context.Context, response *pki.JoinResponse) error {
	own, theirs := j.config.Backup.Targets, response.Settings[backupOption]
	if j.data.member != 0 || len(own) == 0 || theirs == "" || sameURLs(own, strings.Split(theirs, ",")) {
		return nil
	}
	if err := checkTargetsOwner(ctx, strings.Split(theirs, ","), response.ClusterID); err != nil {
		j.Printf("Warning: this host keeps its backup target, because that of the member that admitted it is wrong: %v.", err)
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

// checkTargetsOwner returns an error if one of a member's targets is known to belong to another cluster
// than the member's. That happens on a host that has missed the change of targets after a restore. A
// target that this command cannot read passes, because only the service may have credentials.
func checkTargetsOwner(ctx context.Context, targets []string, cluster member.ClusterID) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	for _, url := range targets {
		at, err := target.Parse(url)
		if err != nil || cluster == 0 {
			continue
		}
		if id, err := backup.ReadIdentity(ctx, at); err == nil && id.Cluster != cluster.String() {
			return fmt.Errorf("%s belongs to cluster %s, not to %s; correct the option backup on that member's host", target.DisplayURL(url), id.Cluster, cluster)
		}
	}
	return nil
}

// warnOfMissingBackup warns if only one of this host and the cluster has backup targets. Adopting the
// cluster's is not safe: without its backup-key-file, the host would upload plaintext.
func (j *join) warnOfMissingBackup(shared map[string]string) {
	own, theirs := j.config.Backup.Targets, shared[backupOption]
	if theirs == "" && len(own) > 0 && j.replacement != nil {
		j.Printf("\nWarning: this host has a backup target, but the member that admitted it does not. BACKUPS STOP WHILE THAT MEMBER LEADS.\n"+
			"Set backup to the same value on all hosts, and restart them one at a time. A restored cluster needs a new location,\n"+
			"because %s belongs to the old cluster.", target.DisplayURL(own[0]))
	}
	if theirs == "" || len(own) > 0 {
		return
	}
	j.Printf("\nWarning: the cluster has a continuous backup, but this host does not. BACKUPS STOP WHILE THIS MEMBER LEADS.\n"+
		"Add this line to %s:\n\n  backup = [\"%s\"]\n\n"+
		"Copy backup-key-file, the credentials and the unit's ReadWritePaths= from another host, if it has them.\nThen run \"systemctl restart %s\".",
		j.config.path, strings.ReplaceAll(theirs, ",", `", "`), j.service.unit)
}

// isNewDirectory reports whether url is a directory outside all of the old targets.
func isNewDirectory(url string, old []string) bool {
	return strings.HasPrefix(url, "file:") && !slices.ContainsFunc(old, func(parent string) bool {
		return strings.HasPrefix(url+"/", strings.TrimSuffix(parent, "/")+"/")
	})
}
