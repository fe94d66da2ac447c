package provision

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/clock"
	"kvd/internal/base/shell"
	"kvd/internal/client/apiclient"
	"kvd/internal/config"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// This file observes a cluster's continuous backup, and lets a restored cluster continue it.

const (
	// backupQuiet is how long a backup must be without an upload to count as stopped. An idle leader uploads once a minute.
	// The margin covers its ticks, and the age of the last entry when that was uploaded.
	backupQuiet        = 90 * time.Second
	backupPollInterval = 10 * time.Second
)

// backupEnd is the end of the backup in one target. Its positions are zero if there is none.
type backupEnd struct {
	url, keyFile   string
	err            error
	owner, cluster member.ClusterID // the target's identity, and the writer of its newest generation
	last           backup.Object    // of the newest generation
	log            peer.LogEnd      // the last entry in that object
	uploaded       time.Time        // of the newest segment in any generation, on the leader's clock
	segments       map[string]bool  // the names in all generations
	isGrowing      bool
}

// isAheadOf reports whether the backup has entries that the local member lacks. A backup holds only committed entries,
// but the local log may end with uncommitted ones of an earlier term, and so be longer.
func (b backupEnd) isAheadOf(l localState) bool {
	return b.cluster != 0 && (b.cluster != l.cluster || b.log.Compare(l.log) > 0)
}

// hasGrownSince reports whether a leader has uploaded something. New entries that the local member has do not count,
// because a leader that has just lost its quorum may still be uploading those. It compares names and not times, because
// an earlier leader's clock may have been ahead.
func (b backupEnd) hasGrownSince(before backupEnd, l localState) bool {
	isComparable := b.url == before.url && b.err == nil && before.err == nil
	isHeartbeat := b.log == before.log && len(before.segments) > 0
	isNew := func(name string) bool { return !before.segments[name] }
	return isComparable && (isHeartbeat || b.isAheadOf(l)) && slices.ContainsFunc(slices.Collect(maps.Keys(b.segments)), isNew)
}

// askTarget runs a request to a backup target that the command can do without. It returns the zero value and an
// error if the target's file system hangs.
func askTarget[T any](ctx context.Context, request func(context.Context) T) (T, error) {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	return target.AbandonIfHung(ctx, time.Second, func() T { return request(ctx) })
}

func readBackupEnd(ctx context.Context, url, keyFile string) backupEnd {
	b, err := askTarget(ctx, func(ctx context.Context) backupEnd { return listBackupEnd(ctx, url, keyFile) })
	if err != nil {
		return backupEnd{url: url, keyFile: keyFile, err: err}
	}
	return b
}

func listBackupEnd(ctx context.Context, url, keyFile string) backupEnd {
	history, err := backup.OpenWithKeyFile(ctx, url, keyFile)
	b := backupEnd{url: url, keyFile: keyFile, err: err}
	if err != nil {
		return b
	}
	b.owner = parseClusterID(history.Archive.Cluster)
	if len(history.Generations) == 0 {
		return b
	}
	b.cluster = parseClusterID(history.Cluster)
	b.segments = map[string]bool{}
	for _, g := range history.Generations {
		for _, o := range g.Segments {
			b.segments[o.Name()] = true
			if o.Time.After(b.uploaded) {
				b.uploaded = o.Time
			}
		}
	}
	b.last, _ = history.Generations[0].Newest()
	if b.last.Last != 0 {
		header, err := history.Archive.ReadHeader(ctx, b.last)
		b.log = peer.LogEnd{Term: header.Term, Index: b.last.Last}
		b.err = err
	}
	return b
}

// parseClusterID returns 0 unless the text is an ID.
func parseClusterID(text string) member.ClusterID {
	id, _ := member.ParseID(text)
	return member.ClusterID(id)
}

// watchBackup waits for the next upload to a backup, until the last one is older than backupQuiet. A clock that is behind
// would repeat that wait, so a command watches each target only once. It then compares its later observations.
func (r *recovery) watchBackup(ctx context.Context, l localState, b backupEnd) backupEnd {
	left := backupQuiet - max(min(time.Since(b.uploaded), time.Since(b.last.Time)), 0)
	hasNoOtherWriter := l.isSoleMember() && !b.isAheadOf(l)
	if left <= 0 || hasNoOtherWriter || b.err != nil || slices.Contains(r.quietTargets, b.url) {
		return b
	}
	r.Printf("Checking for up to %.0f seconds whether a leader still uploads to %s.", left.Seconds(), target.DisplayURL(b.url))
	before := b
	for ; left > 0 && !b.isGrowing && ctx.Err() == nil; left -= backupPollInterval {
		_ = clock.Sleep(ctx, min(left, backupPollInterval)) // The caller checks ctx.
		b = readBackupEnd(ctx, b.url, b.keyFile)
		b.isGrowing = b.hasGrownSince(before, l)
		if b.err == nil {
			before = b
		}
	}
	if !b.isGrowing {
		r.quietTargets = append(r.quietTargets, b.url)
	}
	return b
}

// watchOwnBackups observes the configured targets.
// It omits those that the local member's cluster has neither begun nor written last.
func (r *recovery) watchOwnBackups(ctx context.Context, l localState) (ends []backupEnd) {
	for _, url := range r.config.Backup.Targets {
		if b := readBackupEnd(ctx, url, r.config.Backup.KeyFile); b.err != nil || b.cluster == l.cluster || b.owner == l.cluster {
			ends = append(ends, r.watchBackup(ctx, l, b))
		}
	}
	return ends
}

func (f recoveryFacts) checkBackupsStopped() error {
	for _, b := range f.backups {
		if !b.isGrowing {
			continue
		}
		drill := ""
		if f.local.cluster != b.cluster {
			drill = "; for a drill, set backup = [] on this host"
		}
		return fmt.Errorf("nothing was changed: the backup in %s is still growing, so cluster %s has a leader that this host "+
			"cannot reach; repair the network, or stop kvd on that cluster's hosts and run this command again%s",
			target.DisplayURL(b.url), b.cluster, drill)
	}
	return nil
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
				name, b.log, b.last.Revision, b.last.Time.Format(time.RFC3339), b.restoreCommand())
		}
	}
}

// restoreCommand returns the command that restores the backup, in double quotes.
func (b backupEnd) restoreCommand() string {
	command := "kvd cluster recover --from " + shell.Quote(b.url)
	if b.keyFile != "" {
		command += " --backup-key-file " + shell.Quote(b.keyFile)
	}
	return `"` + command + `"`
}

// isSource reports whether a target is the one that is being restored. Its parameters may differ.
func (r *restoration) isSource(url string) bool {
	name := func(url string) string { return strings.TrimRight(target.DisplayURL(url), "/") }
	return r.source.Target != "" && name(url) == name(r.source.Target)
}

// mayAdoptSource reports whether the host is newly installed, and can use the source as its backup target.
func (r *restoration) mayAdoptSource() bool {
	dir := directoryOf(r.source.Target)
	isReadOnly := dir != "" && unix.Access(dir, unix.W_OK) != nil
	return r.fresh && !r.config.Given(backupOption) && r.source.Target != "" && !isReadOnly
}

// targets returns the backup targets of the restored member, unless it turns out to be a copy.
func (r *restoration) targets() []string {
	if r.mayAdoptSource() {
		return []string{r.source.Target}
	}
	return r.config.Backup.Targets
}

func (r *restoration) adoptsSource() bool { return r.mayAdoptSource() && !r.isCopy }

// adoptedSettings returns the settings with which a newly installed host continues the source.
func (r *restoration) adoptedSettings() []config.Setting {
	all := []config.Setting{{Name: backupOption, Value: r.source.Target}}
	if r.config.Backup.KeyFile == "" && r.source.KeyFile != "" {
		all = append(all, config.Setting{Name: "backup-key-file", Value: r.source.KeyFile})
	}
	return all
}

// checkAdoption returns an error if adoptSource could not change the settings.
func (r *restoration) checkAdoption() error {
	if !r.adoptsSource() {
		return nil
	}
	_, problems := r.config.Diff(r.adoptedSettings(), config.Overwrite)
	return errors.Join(problems...)
}

// adoptSource makes the source the backup target of a newly installed host, and lets the service write to it.
func (r *restoration) adoptSource(ctx context.Context) error {
	if !r.adoptsSource() {
		return nil
	}
	if dir := directoryOf(r.source.Target); dir != "" {
		if _, err := r.supervisor.allowBackupDirs(ctx, []string{dir}); err != nil {
			return err
		}
	}
	return r.config.write(`Changed by "kvd cluster recover", to continue the backup that it has restored.`, r.adoptedSettings()...)
}

// showBackup prints the steps of the plan that concern the backup.
func (r *restoration) showBackup() {
	if len(r.config.Backup.Targets) == 0 && !r.adoptsSource() {
		r.Printf("  - make no continuous backup of the new cluster, because the option backup is not set")
		return
	}
	for _, url := range r.targets() {
		at := slices.IndexFunc(r.backups, func(b backupEnd) bool { return b.url == url || r.isSource(url) && r.isSource(b.url) })
		name := target.DisplayURL(url)
		switch {
		case at < 0:
			r.Printf("  - make no backup in %s, because a running cluster writes to it", name)
		case r.backups[at].owner == 0 && !errors.Is(r.backups[at].err, backup.ErrNoBackup):
			r.Printf("  - back up the new cluster to %s, unless that belongs to an unrelated cluster (it cannot be read: %v)",
				name, r.backups[at].err)
		default:
			r.Printf("  - continue the backup in %s, as a new generation", name)
		}
	}
	if keyFile := cmp.Or(r.config.Backup.KeyFile, r.source.KeyFile); r.adoptsSource() && keyFile != "" {
		r.Printf("  - encrypt that backup with %s, which the service must be able to read", keyFile)
	}
	if r.adoptsSource() && directoryOf(r.source.Target) == "" {
		r.Printf("    (the service needs its own credentials for the bucket; it does not use those of this shell)")
	}
}

// directoryOf returns the path of a directory target, and "" for a bucket.
func directoryOf(text string) string {
	if u, err := url.Parse(text); err == nil && u.Scheme == "file" {
		return filepath.Clean(u.Path)
	}
	return ""
}
