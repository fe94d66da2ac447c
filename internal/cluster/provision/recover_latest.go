package provision

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/replica/bootstrap"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/offline"
	"kvd/internal/storage/vfs"
)

// This file checks that a backup has its cluster's latest writes, if the user expects that, and that the
// cluster no longer writes to it.

// Fetched is the database that a Source has produced.
type Fetched struct {
	Path    string
	Cluster string    // empty for a snapshot file
	Time    time.Time // when the source was last written
	// LatestRevision is the end of a continuous backup. It is zero if the user has named a point in time.
	LatestRevision int64
	End            int64 // what Source.End returned for the fetched backup
}

// RunningRevision returns a revision that includes all acknowledged writes of the cluster with the
// given ID. It returns 0 unless that cluster runs on this host and has quorum.
type RunningRevision func(ctx context.Context, cluster string) (int64, error)

func (r *restoration) runningRevision(ctx context.Context, cluster string) (int64, error) {
	if !r.removesOthers() || r.local.cluster.String() != cluster {
		return 0, nil
	}
	return r.member.revision(ctx)
}

// backupQuiet is how long a backup must be without an upload to count as stopped. A leader uploads new entries every
// five seconds. An idle one uploads only once a minute, which is too long to wait for during an outage.
const backupQuiet = 10 * time.Second

// backupEnd is the end of a cluster's backup in one target. Its positions are zero if there is none.
type backupEnd struct {
	url, cluster string
	err          error
	last         backup.Object // of the newest generation
	log          peer.LogEnd   // the last entry in that object
	uploaded     time.Time     // of the newest segment in any generation, on the leader's clock
	isGrowing    bool
}

// isAheadOf reports whether the backup has entries that the local member lacks. A backup holds only committed entries,
// but the local log may end with uncommitted ones of an earlier term, and so be longer.
func (b backupEnd) isAheadOf(l localState) bool {
	return b.cluster != l.cluster.String() || b.log.Compare(l.log) > 0
}

// hasGrownSince reports whether a leader has uploaded something. New entries that the local member has do not count,
// because a leader that has just lost its quorum may still be uploading those.
func (b backupEnd) hasGrownSince(before backupEnd, l localState) bool {
	isComparable := b.url == before.url && b.err == nil && before.err == nil
	isHeartbeat := b.log == before.log && !before.uploaded.IsZero()
	return isComparable && b.uploaded.After(before.uploaded) && (isHeartbeat || b.isAheadOf(l))
}

func readBackupEnd(ctx context.Context, url, keyFile, cluster string) backupEnd {
	b, err := askTarget(ctx, func(ctx context.Context) backupEnd { return listBackupEnd(ctx, url, keyFile, cluster) })
	if err != nil {
		return backupEnd{url: url, cluster: cluster, err: err}
	}
	return b
}

func listBackupEnd(ctx context.Context, url, keyFile, cluster string) backupEnd {
	history, err := backup.OpenWithKeyFile(ctx, url, keyFile)
	b := backupEnd{url: url, cluster: cluster, err: err}
	if err != nil || history.Cluster != cluster || len(history.Generations) == 0 {
		return b
	}
	for _, g := range history.Generations {
		for _, o := range g.Segments {
			if o.Time.After(b.uploaded) {
				b.uploaded = o.Time
			}
		}
	}
	newest := history.Generations[0]
	for _, o := range slices.Concat(newest.Snapshots, newest.Segments) {
		if o.Last > b.last.Last {
			b.last = o
		}
	}
	if b.last.Last != 0 {
		header, err := history.Archive.ReadHeader(ctx, b.last)
		b.log = peer.LogEnd{Term: header.Term, Index: b.last.Last}
		b.err = err
	}
	return b
}

// watchBackups reads the ends of a cluster's backups. If one has recently received entries that the local member lacks,
// it waits for the next upload. A wrong clock can cut that short, but the command also compares its observations.
func (r *recovery) watchBackups(ctx context.Context, l localState, urls []string, keyFile, cluster string) (ends []backupEnd) {
	for _, url := range urls {
		b := readBackupEnd(ctx, url, keyFile, cluster)
		if age := max(min(time.Since(b.uploaded), time.Since(b.last.Time)), 0); age < backupQuiet && b.isAheadOf(l) {
			r.Printf("Checking whether a leader still uploads to %s.", target.DisplayURL(url))
			_ = clock.Sleep(ctx, backupQuiet-age) // The caller checks ctx.
			before := b
			b = readBackupEnd(ctx, url, keyFile, cluster)
			b.isGrowing = b.hasGrownSince(before, l)
		}
		ends = append(ends, b)
	}
	return ends
}

func (f recoveryFacts) checkBackupsStopped() error {
	for _, b := range f.backups {
		if !b.isGrowing {
			continue
		}
		drill := ""
		if f.local.cluster.String() != b.cluster {
			drill = "; for a drill, set backup = [] on this host"
		}
		return fmt.Errorf("nothing was changed: the backup in %s is still growing, so cluster %s has a leader that this host "+
			"cannot reach; repair the network, or stop kvd on that cluster's hosts and run this command again%s",
			target.DisplayURL(b.url), b.cluster, drill)
	}
	return nil
}

// checkOldCluster observes and decides, without reading the local state again.
func (r *restoration) checkOldCluster(ctx context.Context, inSource []member.Member) error {
	r.recoveryFacts = r.observeOldCluster(ctx, r.local, inSource)
	return cmp.Or(ctx.Err(), r.decide(r.recoveryFacts))
}

// observeOldCluster surveys the members that this host knows and those that the source lists.
func (r *restoration) observeOldCluster(ctx context.Context, l localState, inSource []member.Member) recoveryFacts {
	f := r.observe(ctx, l, inSource)
	if r.fetched.Cluster == "" {
		return f
	}
	f.laterBackup = r.newerBackup(ctx)
	if !f.removesOthers() && r.fetched.LatestRevision != 0 {
		f.newestData = r.findNewestData(ctx, f)
	}
	shutsSourceDown := f.removesOthers() && l.cluster.String() == r.fetched.Cluster
	if !shutsSourceDown && r.replacesSource(l, inSource) {
		f.backups = r.watchBackups(ctx, l, []string{r.source.Target}, r.source.KeyFile, r.fetched.Cluster)
	}
	return f
}

// remoteMembers omits the members on localhost, whose URLs do not identify a host.
func remoteMembers(all []member.Member) []member.Member {
	return slices.DeleteFunc(slices.Clone(all), func(m member.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(u string) bool { return strings.Contains(u, "://localhost:") })
	})
}

// replacesSource reports whether the restored cluster takes the place of the source's cluster. A drill and a staging
// copy do not: their host is no member of that cluster, and either restores a point in time or does not continue the backup.
func (r *restoration) replacesSource(l localState, inSource []member.Member) bool {
	stem, _ := splitTarget(r.source.Target)
	continuesBackup := slices.ContainsFunc(r.config.Backup.Targets, func(own string) bool {
		its, _ := splitTarget(own)
		return its == stem
	})
	adoptsBackup := r.fresh && !r.config.Given(backupOption)
	ownURLs := config.URLStrings(r.config.Advertise.Peer)
	isNewHost := !slices.ContainsFunc(inSource, func(m member.Member) bool { return member.ShareURL(m.PeerURLs, ownURLs) })
	isPointInTimeCopy := isNewHost && r.fetched.LatestRevision == 0
	return l.cluster.String() == r.fetched.Cluster || !isPointInTimeCopy && (continuesBackup || adoptsBackup)
}

// checkSourceUnchanged returns an error if a repeated command asks for the latest state of a backup that has
// advanced since the first run.
func (r *restoration) checkSourceUnchanged(ctx context.Context) error {
	if r.source.End == nil {
		return nil
	}
	history, err := backup.OpenWithKeyFile(ctx, r.source.Target, r.source.KeyFile)
	if err != nil || len(history.Generations) == 0 {
		r.Printf("Warning: the source cannot be checked for newer writes: %v.", cmp.Or(err, backup.ErrNoBackup))
		return ctx.Err()
	}
	if history.Cluster == r.source.Replace.String() { // The first run has discarded that cluster's later writes.
		return nil
	}
	restored, err := bounded.ReadFile(filepath.Join(r.data.layout.Paths().Member, restoredRevisionFile))
	if err != nil {
		return fmt.Errorf("the backup may have advanced: %w", err)
	}
	if latest := r.source.End(history); strconv.FormatInt(latest, 10) != string(restored) {
		_, end := history.Range()
		return fmt.Errorf("the backup has advanced to revision %d (%s)", latest, end.UTC().Format(time.RFC3339))
	}
	return nil
}

// revisionHolder is a host that has a cluster's data up to a revision.
type revisionHolder struct {
	host, advice string
	revision     int64
}

// findNewestData returns the host with the highest revision of the source's cluster.
func (r *restoration) findNewestData(ctx context.Context, f recoveryFacts) revisionHolder {
	newest := revisionHolder{host: "this host", revision: r.localRevision(ctx, f.local)}
	for _, s := range f.survivors() {
		if !s.IsUp() || s.Report.Cluster.String() != r.fetched.Cluster {
			continue
		}
		if revision := r.revisionOf(ctx, s); revision > newest.revision {
			newest = revisionHolder{s.String(), etcdAdvice(s), revision}
		}
	}
	return newest
}

// checkNothingNewer returns an error if the backup's cluster has lost quorum, and there is newer data
// than the backup: on this host, on a running member, or in the backup of a later restore.
func (r *restoration) checkNothingNewer(f recoveryFacts) error {
	latest := r.fetched.LatestRevision
	switch newest := f.newestData; {
	case f.removesOthers() || latest == 0:
	case f.laterBackup != "" && r.source.Replace == 0: // With --replace, the plan only warns.
		return fmt.Errorf(`nothing was changed: %s is from before an earlier restore, and the writes since then are in %s; `+
			`to keep them, run %s; to go back to the older backup, add --revision %d`,
			r.source.Name, target.DisplayURL(f.laterBackup), r.restoreCommand(f.laterBackup), latest)
	case newest.revision > latest:
		return fmt.Errorf(`nothing was changed: the backup ends at revision %d, but %s has the cluster's data up to revision %d; `+
			`to keep that data, run "kvd cluster recover" there without --from%s; `+
			`to use the backup as it is, add --revision %[1]d`, latest, newest.host, newest.revision, newest.advice)
	}
	return nil
}

// newerBackup detects that the source has been restored before. It returns the target to which this
// host has backed up since that restore, or "" if there is none.
func (r *restoration) newerBackup(ctx context.Context) string {
	newer := newerTarget(r.source.Name, r.config.Backup.Targets)
	if newer == "" || !mayHoldBackup(ctx, newer) {
		return ""
	}
	return newer
}

// revisionOf returns the revision of a running member, or 0 if it does not tell. etcd
// reveals it on the peer port only together with a hash.
func (s setup) revisionOf(ctx context.Context, other survey.Member) int64 {
	if revision := other.Report.History.Applied.Revision; revision != 0 {
		return revision
	}
	client := s.newPeerClient()
	defer client.Close()
	hash, _ := client.HashKV(ctx, other.PeerURLs, other.Report.Cluster, 0) // zero on error
	return hash.Revision
}

// localRevision returns the revision of this host's data, or 0 unless it is intact and belongs to the
// source's cluster.
func (r *restoration) localRevision(ctx context.Context, l localState) int64 {
	switch {
	case l.cluster.String() != r.fetched.Cluster || l.damage != nil:
		return 0
	case l.running:
		return r.describeSelf(ctx).Report.History.Applied.Revision
	}
	stored, _ := offline.ContentsOf(ctx, filepath.Join(r.data.layout.Paths().Member, "snap", "db"), r.source.Files) // zero on error
	return stored.Revision
}

// highestRevision returns the highest revision that this host is known to have served. It includes
// the data that was set aside, for example by an interrupted run. An unreadable database counts as
// empty.
func (r *restoration) highestRevision(ctx context.Context) (highest int64) {
	aside, _ := vfs.Glob(filepath.Join(r.data.path, bootstrap.AsidePrefix+"*")) // empty on error
	for _, dir := range append(aside, r.data.layout.Paths().Member) {
		old, _ := offline.ContentsOf(ctx, filepath.Join(dir, "snap", "db"), r.source.Files)
		highest = max(highest, old.Revision)
	}
	return highest
}

// showSource says what is being restored, and names the backups of later restores.
func (r *restoration) showSource(ctx context.Context, contents offline.Contents) {
	cluster := "a cluster"
	if r.fetched.Cluster != "" {
		cluster = "cluster " + r.fetched.Cluster
	}
	if len(contents.Members) > 0 {
		cluster += " with the members " + survey.MembersOf(contents.Members).Labels()
	}
	r.Printf("The source is from %s, and was last written at %s.", cluster, r.fetched.Time.UTC().Format(time.RFC3339))
	if own := r.local.cluster; own != 0 && r.fetched.Cluster != "" && r.fetched.Cluster != own.String() {
		r.Printf("This host's data is from another cluster, %s.", own)
	}
	if r.laterBackup != "" {
		r.Printf("Warning: %s is from before an earlier restore. This host now backs up to %s.\n"+
			"To keep the writes since that restore, cancel and run %s.",
			r.source.Name, target.DisplayURL(r.laterBackup), r.restoreCommand(r.laterBackup))
	}
	if r.source.Target == "" {
		return
	}
	for _, later := range laterBackupsBeside(ctx, r.source.Target) {
		if later != r.laterBackup {
			r.Printf("Warning: this source has been restored before. If that cluster went into production, and was not a drill,\n"+
				"cancel and use --from '%s' to keep its writes.", later)
		}
	}
}
