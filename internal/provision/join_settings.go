package provision

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/internal/backup"
	"kvd/internal/base/clock"
	"kvd/internal/config"
	"kvd/internal/provision/units"
)

const (
	backupOption    = "backup"
	backupKeyOption = "backup-key-file"
	// firstUploadWait is how long a join waits for the first upload of a cluster that has just been created.
	firstUploadWait = 15 * time.Second
)

// planInheritance adds the cluster's settings to the plan for a host that has not been set up before. It returns
// an error for each file that they need and the host lacks.
func (j *join) planInheritance(ctx context.Context) (problems []error) {
	if j.configured() || !j.knowsSettings() {
		return nil
	}
	inherited := j.config.Inherit(j.facts.preview.Settings)
	if inherited == nil {
		return nil
	}
	j.config.planned = append(j.config.planned, inherited...)
	planned, err := j.config.preview()
	if err != nil {
		return []error{fmt.Errorf("nothing was changed, because this host cannot use the cluster's settings %q: %w", inherited, err)}
	}
	for _, s := range inherited {
		if s.Name == backupKeyOption && len(planned.Backup.Targets) == 0 {
			continue
		}
		if err := j.checkFiles(ctx, s); err != nil {
			problems = append(problems, fmt.Errorf("nothing was changed, because this host cannot use the cluster's setting %s: %w\n"+
				"provide the same as on the other hosts, with access for the service's user, or set %s in %s",
				s, err, s.Name, j.config.path))
		}
	}
	return problems
}

// knowsSettings reports whether the cluster has told its settings in advance.
func (j *join) knowsSettings() bool { return j.facts.preview != nil && j.facts.preview.Settings != nil }

// checkFiles returns an error if this host lacks a file or directory that a setting names.
func (j *join) checkFiles(ctx context.Context, s config.Setting) error {
	var errs []error
	for _, dir := range backupDirs(s) {
		errs = append(errs, awaitBackupIn(ctx, dir))
	}
	for _, file := range s.Files() {
		var err error
		switch name, isCredential := strings.CutPrefix(file, "credential:"); {
		case isCredential:
			err = j.service.checkCredential(ctx, name)
		case s.Name == backupKeyOption:
			_, err = backup.ReadKeys(file)
			if owner := j.data.Owner; err == nil && owner != nil && !readable(file, *owner) {
				err = fmt.Errorf("the service (user %d) cannot read %s", owner.UID, file)
			}
		default:
			_, err = os.Stat(file)
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// awaitBackupIn returns an error unless the cluster's backup is in a directory, or soon appears there. A directory that
// stays empty is probably a mount point. Other errors say nothing, because a file server may deny root access.
func awaitBackupIn(ctx context.Context, dir string) error {
	for deadline := time.Now().Add(firstUploadWait); time.Now().Before(deadline); {
		entries, err := os.ReadDir(dir) // NFS would cache a failed lookup of the file.
		if errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("%s does not exist; all members must share that directory", dir)
		}
		if err != nil || slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return e.Name() == backup.IdentityName }) {
			return nil
		}
		if err := clock.Sleep(ctx, firstUploadWait/50); err != nil {
			return err
		}
	}
	return fmt.Errorf("%s holds no backup: either it is not the directory that the members share, "+
		"or the cluster cannot upload to it, which \"kvctl status\" on a member shows", dir)
}

// checkCredential returns an error unless the service's unit passes it the named credential.
func (s service) checkCredential(ctx context.Context, name string) error {
	unit, err := units.Systemctl(ctx, "cat", s.unit)
	passes := regexp.MustCompile(`(?m)^\s*\w+Credential(Encrypted)?\s*=\s*` + regexp.QuoteMeta(name) + `(:|\s*$)`)
	if err == nil && !passes.MatchString(unit) {
		return fmt.Errorf("the service %s has no credential %s (LoadCredential=)", s.unit, name)
	}
	return err
}

// backupDirs returns the directories among the backup targets that a setting names.
func backupDirs(s config.Setting) (dirs []string) {
	for url := range strings.SplitSeq(s.Value, ",") {
		if dir := directoryOf(url); s.Name == backupOption && dir != "" {
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

// inheritLate plans the settings of a cluster that has not told them in advance, and returns them. It omits those that
// may need files, because it is too late to reject the host. Such a cluster may not even tell whether its backup is encrypted.
func (j *join) inheritLate(shared map[string]string) []config.Setting {
	if j.configured() || j.knowsSettings() {
		return nil
	}
	inherited := slices.DeleteFunc(j.config.Inherit(shared), func(s config.Setting) bool {
		return s.Name == backupOption || len(s.Files()) > 0
	})
	j.config.planned = append(j.config.planned, inherited...)
	return inherited
}

// allowBackup lets the service write to the backup directories that this host inherits, and says what is left to the operator.
func (j *join) allowBackup(ctx context.Context) error {
	at := slices.IndexFunc(j.config.planned, func(s config.Setting) bool { return s.Name == backupOption })
	if at < 0 {
		return nil
	}
	targets := j.config.planned[at]
	dirs := backupDirs(targets)
	j.inheritsBucket = len(dirs) < len(strings.Split(targets.Value, ","))
	if dirs == nil {
		return nil
	}
	attempted, err := j.supervisor.allowBackupDirs(ctx, dirs)
	if !attempted {
		j.Printf("The member must be able to write to %s. A systemd unit needs ReadWritePaths= for that.", strings.Join(dirs, " and "))
	}
	return err
}

// warnAboutBackup warns if the backup may stop when leadership moves to or from this host. shared holds the settings of
// the member that has admitted it.
func (j *join) warnAboutBackup(shared map[string]string) {
	own := strings.Join(j.config.Backup.Targets, ",")
	theirs := shared[backupOption]
	switch {
	case j.inheritsBucket:
		j.Printf("\nThe service %s needs the same credentials for the backup's bucket as on the other hosts. "+
			"Without them, the backup stalls while this member leads.", j.service.unit)
	case own == "" && theirs == "" && shared[backupKeyOption] != "":
		j.Printf("\nWarning: the member that accepted this host's join request has backup-key-file but no backup target, "+
			"so this host has none either. IF THE CLUSTER HAS A BACKUP, IT STOPS WHILE EITHER MEMBER LEADS.\n"+
			"Copy the option backup from a host that has it to %s, and provide the key file, the credentials "+
			"and the unit's ReadWritePaths= as on that host.\n"+
			"Then run \"systemctl restart %s\".", j.config.path, j.service.unit)
	case own == theirs:
	case theirs == "" && j.replacement != nil:
		j.Printf("\nWarning: this host has a backup target, but the member that accepted its join request does not. " +
			"BACKUPS STOP WHILE THAT MEMBER LEADS.\n" +
			"Set backup to the same value on all hosts, and restart them one at a time.")
	case theirs != "":
		j.Printf("\nWarning: this host does not have the cluster's backup targets. THE CLUSTER'S BACKUP STOPS WHILE THIS MEMBER LEADS.\n"+
			"Set this in %s, in place of any other value:\n\n  backup = [\"%s\"]\n\n"+
			"Copy the option backup-key-file and its file, the credentials and the unit's ReadWritePaths= "+
			"from another host, if it has them.\n"+
			"Then run \"systemctl restart %s\".",
			j.config.path, strings.ReplaceAll(theirs, ",", `", "`), j.service.unit)
	}
}
