package provision

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/atomicfile"
	"kvd/internal/base/shell"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/state/member"
	"kvd/internal/storage/datadir"
	"kvd/internal/storage/vfs"
	"kvd/internal/systemd/units"
)

const backupComment = `Changed by "kvd cluster recover": a restored cluster needs its own backup location.`

// A backupMove changes this host's backup targets to those of a restored cluster. A target belongs to
// one cluster, so the old targets stay as they are.
type backupMove struct {
	from, to []string

	// These are set only if the host had no target. The field "from" then holds the backup that is
	// being restored.
	adopted     bool
	keyFile     string // the key file to configure; empty if that option stays as it is
	unencrypted bool
}

// restoredSuffix matches what newBackupMove appends to a target.
var restoredSuffix = regexp.MustCompile(`[-/]restored-\d{8}T\d{6}Z$`)

// splitTarget returns a target's URL without the suffix of an earlier restore, and its query.
func splitTarget(text string) (stem, query string) {
	name := target.DisplayURL(text)
	return restoredSuffix.ReplaceAllString(strings.TrimRight(name, "/"), ""), strings.TrimPrefix(text, name)
}

// newBackupMove chooses a new location next to each target. The names contain the time, so they can
// be assumed to be unused. Checking the storage may be impossible, because this command may lack
// the credentials that the service has.
func newBackupMove(targets []string, now time.Time) backupMove {
	m := backupMove{from: targets}
	for _, old := range targets {
		stem, query := splitTarget(old)
		separator := "-"
		if !canHaveSibling(stem) {
			separator = "/"
		}
		m.to = append(m.to, stem+separator+"restored-"+now.UTC().Format("20060102T150405Z")+query)
	}
	return m
}

// planBackup chooses the targets of the restored cluster. A newly installed host has no targets, so
// its backup goes next to the backup that is being restored, and uses the same key.
func (r *restoration) planBackup(now time.Time) backupMove {
	source := r.source
	dir := directoryOf(source.Target)
	lacksTarget := r.fresh && !r.config.Given(backupOption)
	isReadOnly := dir != "" && unix.Access(dir, unix.W_OK) != nil
	if !lacksTarget || source.Target == "" || isReadOnly {
		return newBackupMove(r.config.Backup.Targets, now)
	}
	m := newBackupMove([]string{source.Target}, now)
	m.adopted = true
	if r.config.Backup.KeyFile == "" {
		m.keyFile = source.KeyFile
		m.unencrypted = source.KeyFile == ""
	}
	return m
}

// newerTarget returns the target that replaced source in a later restore, or "" if it is not among
// the given targets.
func newerTarget(source string, targets []string) string {
	stem, _ := splitTarget(source)
	for _, t := range targets {
		name := strings.TrimRight(target.DisplayURL(t), "/")
		if its, _ := splitTarget(t); its == stem && name > strings.TrimRight(source, "/") { // The suffixes sort by time.
			return t
		}
	}
	return ""
}

// askTarget runs a request to a backup target that the command can do without. It returns the zero value and an
// error if the target's file system hangs.
func askTarget[T any](ctx context.Context, request func(context.Context) T) (T, error) {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	return target.AbandonIfHung(ctx, time.Second, func() T { return request(ctx) })
}

// mayHoldBackup returns false if a target is known to be empty, as after an interrupted restore.
func mayHoldBackup(ctx context.Context, url string) bool {
	isEmpty, _ := askTarget(ctx, func(ctx context.Context) bool {
		_, err := backup.Open(ctx, url, nil)
		return errors.Is(err, backup.ErrNoBackup)
	})
	return !isEmpty
}

// canHaveSibling reports whether a target can get a sibling on the same storage.
func canHaveSibling(text string) bool {
	if dir := directoryOf(text); dir != "" {
		can, _ := askTarget(context.Background(), func(context.Context) bool {
			denied := unix.Access(filepath.Dir(dir), unix.W_OK)
			return !datadir.IsMountPoint(dir) && (denied == nil || errors.Is(denied, fs.ErrNotExist))
		})
		return can
	}
	return strings.Count(text, "/") > 2 // Otherwise it is a whole bucket.
}

// directoryOf returns the path of a directory target, and "" for a bucket.
func directoryOf(text string) string {
	if u, err := url.Parse(text); err == nil && u.Scheme == "file" {
		return filepath.Clean(u.Path)
	}
	return ""
}

func (m backupMove) show(c Printer) {
	for i, to := range m.to {
		c.Printf("  - back up the new cluster to %s, and leave %s as it is", target.DisplayURL(to), target.DisplayURL(m.from[i]))
	}
	switch {
	case len(m.to) == 0:
		c.Printf("  - make no continuous backup of the new cluster, because the option backup is not set")
	case m.keyFile != "":
		c.Printf("  - encrypt that backup with %s, which the service must be able to read", m.keyFile)
	case m.unencrypted:
		c.Printf("  - leave that backup unencrypted, like the source")
	}
	if m.adopted && directoryOf(m.to[0]) == "" {
		c.Printf("    (the service needs its own credentials for the bucket; it does not use those of this shell)")
	}
}

// prepare checks that the setting can be changed, and creates the new directories.
func (m backupMove) prepare(ctx context.Context, s setup) error {
	if len(m.to) == 0 {
		return nil
	}
	if _, problems := s.config.Diff(m.settings(), config.Overwrite); len(problems) > 0 && !s.hasBackupVariable() {
		return errors.Join(problems...)
	}
	for i, to := range m.to {
		// Storage that hangs is treated like storage that is not mounted.
		err, _ := askTarget(ctx, func(ctx context.Context) error {
			return makeBackupDir(ctx, s.service, directoryOf(to), directoryOf(m.from[i]))
		})
		if err != nil && !isInsideOldTarget(directoryOf(to)) { // A full backup disk must not prevent the restore.
			return fmt.Errorf("create the new backup directory: %w", err)
		}
	}
	return nil
}

// isInsideOldTarget reports whether newBackupMove has put dir inside the old target, which it does
// if the old target cannot get a sibling.
func isInsideOldTarget(dir string) bool { return strings.HasPrefix(filepath.Base(dir), "restored-") }

// makeBackupDir creates dir with the same owner as the old backup directory, or for the service's
// user if that directory is gone. It creates nothing if the storage is not mounted.
func makeBackupDir(ctx context.Context, s service, dir, old string) error {
	if dir == "" {
		return nil
	}
	if isInsideOldTarget(dir) {
		parent := filepath.Dir(dir)
		isMounted := datadir.IsMountPoint(parent) || vfs.Exists(filepath.Join(parent, backup.IdentityName))
		if !isMounted || unix.Access(parent, unix.W_OK) != nil {
			return nil // The member reports the missing directory.
		}
	}
	err := os.Mkdir(dir, datadir.Mode)
	if errors.Is(err, fs.ErrExist) || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil || os.Geteuid() != 0 {
		return err
	}
	if info, err := os.Stat(old); err == nil {
		owner := atomicfile.OwnerOf(info)
		return os.Lchown(dir, owner.UID, owner.GID)
	}
	if uid, gid, ok := s.user(ctx); ok {
		return os.Lchown(dir, uid, gid)
	}
	return nil
}

func (m backupMove) settings() []config.Setting {
	all := []config.Setting{{Name: backupOption, Value: strings.Join(m.to, ",")}}
	if m.keyFile != "" {
		all = append(all, config.Setting{Name: "backup-key-file", Value: m.keyFile})
	}
	return all
}

// commit lets the service write to the new directories, and changes the setting.
func (m backupMove) commit(ctx context.Context, s setup) error {
	if len(m.to) == 0 || s.hasBackupVariable() {
		return nil
	}
	var dirs []string
	for _, to := range m.to {
		switch dir := directoryOf(to); {
		case isInsideOldTarget(dir): // It may not exist yet.
			dirs = append(dirs, filepath.Dir(dir))
		case dir != "":
			dirs = append(dirs, dir)
		}
	}
	if service, packaged := units.ServiceOf(s.config.path); packaged && dirs != nil && !s.options.NoStart {
		if err := service.AllowBackupDirs(ctx, dirs); err != nil {
			return err
		}
	}
	return s.config.write(backupComment, m.settings()...)
}

// followBackup changes a joining host's backup targets to those of its cluster (theirs), if "kvd
// cluster recover" has moved the cluster's backup away from this host's targets. It reports whether
// the backup has moved.
func (s setup) followBackup(ctx context.Context, out Printer, theirs []string) (moved bool, err error) {
	own := s.config.Backup.Targets
	m := backupMove{from: own, to: movedTargets(own, theirs)}
	if slices.Equal(m.from, m.to) {
		return false, nil
	}
	out.Printf("The cluster was restored, so this host's backup target changes to %s.", strings.Join(m.to, ","))
	if err := m.prepare(ctx, s); err != nil {
		return true, err
	}
	return true, m.commit(ctx, s)
}

// followBackupOf is like followBackup for "kvd member rejoin", and asks the members for their targets.
// It reports whether it has changed the configuration or, without a file, whether the targets need no change.
func (r *rejoin) followBackupOf(ctx context.Context, c *config.Config, members []member.Member) bool {
	if len(c.Backup.Targets) == 0 {
		return false
	}
	o := &Options{ConfigFile: c.File, NoStart: r.service == nil}
	s := setup{options: o, config: &configFile{Config: c, path: c.File}, service: newService(o)}
	for _, other := range s.surveyOthers(ctx, localState{}, members) {
		if other.PeerStatus == nil {
			continue
		}
		if c.File == "" {
			return slices.EqualFunc(c.Backup.Targets, other.PeerStatus.Backup, func(own, theirs string) bool {
				return target.DisplayURL(own) == target.DisplayURL(theirs)
			})
		}
		if err := checkAdoptable(ctx, c.Backup.Targets, other.PeerStatus.Backup, other.Report.Cluster); err != nil {
			r.Printf("Warning: this host does not adopt the backup target of %s: %v.", other, err)
			continue
		}
		moved, err := s.followBackup(ctx, r, other.PeerStatus.Backup)
		if err != nil {
			r.Printf("Warning: the backup target cannot be changed: %v", err)
		}
		if moved {
			return err == nil
		}
	}
	return false
}

// movedTargets returns this host's targets (own). Each is replaced by its successor among the
// cluster's targets (theirs), if there is one.
func movedTargets(own, theirs []string) []string {
	moved := slices.Clone(own)
	for i, old := range own {
		stem, query := splitTarget(old)
		for _, other := range theirs {
			name := target.DisplayURL(other)
			if its, _ := splitTarget(other); its == stem && restoredSuffix.MatchString(name) {
				moved[i] = name + query
			}
		}
	}
	return moved
}

// warnOfNewerBackup reports a continuous backup that has entries beyond the end of the local log.
func (r *recovery) warnOfNewerBackup() {
	for _, b := range r.backups {
		name := target.DisplayURL(b.url)
		switch {
		case b.err != nil:
			r.Printf("The backup in %s may have those writes, but cannot be read (%v).", name, b.err)
		case b.isAheadOf(r.local):
			r.Printf("Warning: the backup in %s has entries that this member lacks, up to %s (revision %d at %s).\n"+
				"To keep them, cancel and run %s.",
				name, b.log, b.last.Revision, b.last.Time.Format(time.RFC3339), r.restoreCommand(b.url))
		}
	}
}

// restoreCommand returns the command that restores one of this host's backup targets, in double quotes.
func (r *recovery) restoreCommand(url string) string {
	command := "kvd cluster recover --from " + shell.Quote(url)
	if keyFile := r.config.Backup.KeyFile; keyFile != "" {
		command += " --backup-key-file " + shell.Quote(keyFile)
	}
	return `"` + command + `"`
}

// laterBackupsBeside returns the backups that later restores have begun next to a target or inside it, oldest first.
// It finds none where it may not list the storage.
func laterBackupsBeside(ctx context.Context, source string) (later []string) {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	stem, query := splitTarget(source)
	for _, folder := range []string{stem[:max(strings.LastIndex(stem, "/"), 0)], stem} {
		storage, err := target.Parse(folder + query)
		if err != nil {
			continue
		}
		found, _ := storage.List(ctx, "") // empty on error
		for _, o := range found {
			url := folder + "/" + strings.TrimSuffix(o.Name, "/") + query
			if newerTarget(target.DisplayURL(source), []string{url}) != "" && mayHoldBackup(ctx, url) {
				later = append(later, url)
			}
		}
	}
	slices.Sort(later)
	return later
}
