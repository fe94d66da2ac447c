package provision

import (
	"cmp"
	"context"
	"fmt"
	"path/filepath"
	"strconv"
	"time"

	"kvd/internal/backup"
	"kvd/internal/backup/target"
	"kvd/internal/base/bounded"
	"kvd/internal/bootstrap"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/cluster/survey"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/vfs"
)

// This file checks that a backup has its cluster's latest writes, if the user expects that.

// Fetched is the database that a Source has produced.
type Fetched struct {
	Path string
	// These are the writer of a backup's newest generation, and the identity of its target. They are 0 for a snapshot file.
	Cluster, Owner member.ClusterID
	Time           time.Time // when the source was last written
	Highest        int64     // the highest revision in any generation of a backup
	// LatestRevision is the end of a continuous backup, or of the named generation. It is zero if the user has named a point in time.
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

// Describe sets the fields that depend only on the listing of a continuous backup.
func (f *Fetched) Describe(h *backup.History) {
	f.Cluster = parseClusterID(h.Cluster)
	f.Owner = parseClusterID(h.Archive.Cluster)
	_, f.Time = h.Range()
	for i := range h.Generations {
		span, _ := h.Generations[i].Span()
		f.Highest = max(f.Highest, span.ToRevision)
	}
}

// checkOldCluster observes and decides, without reading the local state again.
func (r *restoration) checkOldCluster(ctx context.Context) error {
	r.recoveryFacts = r.observeOldCluster(ctx, r.local)
	return cmp.Or(ctx.Err(), r.decide(r.recoveryFacts))
}

// observeOldCluster surveys the members that this host knows. Once the source has been read, it also surveys the
// source's members and the backups.
func (r *restoration) observeOldCluster(ctx context.Context, l localState) recoveryFacts {
	f := r.observe(ctx, l, remoteMembers(r.contents.Members))
	if r.fetched.Path == "" {
		return f
	}
	if !f.removesOthers() && r.fetched.LatestRevision != 0 {
		f.newerData = r.findNewerData(ctx, f)
	}
	f.backups = r.watchBackups(ctx, f)
	return f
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
	// The first run has discarded the later writes of a replaced cluster.
	if writer := parseClusterID(history.Cluster); writer == r.source.Replace || writer == r.local.cluster {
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

// dataHolder is a host whose data reaches beyond the source. The zero value means that none is known.
type dataHolder struct {
	host, advice string
	cluster      member.ClusterID
}

// findNewerData returns the host with the highest revision, if that is beyond the source. The data need not belong to the
// source's cluster, because a successor may not have continued the backup.
func (r *restoration) findNewerData(ctx context.Context, f recoveryFacts) (newest dataHolder) {
	highest := r.fetched.LatestRevision
	compare := func(holder dataHolder, revision int64) {
		if revision > highest && (holder.cluster == r.fetched.Cluster || holder.cluster != r.source.Replace) {
			newest, highest = holder, revision
		}
	}
	here := dataHolder{host: "this host", cluster: f.local.cluster}
	if r.hasNewerWAL(f.local) {
		newest = here
	}
	compare(here, r.localRevision(ctx, f.local))
	for _, s := range f.survivors().Where(survey.Member.IsUp) {
		compare(dataHolder{s.String(), etcdAdvice(s), s.Report.Cluster}, r.revisionOf(ctx, s))
	}
	return newest
}

// hasNewerWAL reports whether the local WAL has writes that the source lacks. The database may lack them too, after
// a crash or without quorum.
func (r *restoration) hasNewerWAL(l localState) bool {
	isEnd := r.contents.Revision >= r.fetched.LatestRevision // A search for a change gives up the writes after it.
	if l.cluster != r.fetched.Cluster || l.damage != nil || r.contents.Log == (peer.LogEnd{}) || !isEnd {
		return false
	}
	found, _ := r.data.layout.Paths().HasWriteAfter(r.contents.Log) // A torn end was never acknowledged.
	return found
}

// checkNothingNewer returns an error if the backup's cluster has lost quorum, and there is newer data
// than the backup: on this host, on a running member, or in another backup target of this host.
func (r *restoration) checkNothingNewer(f recoveryFacts) error {
	latest := r.fetched.LatestRevision
	if f.removesOthers() || latest == 0 {
		return nil
	}
	if newer := f.newerData; newer.host != "" {
		found := "has newer writes"
		if newer.cluster != r.fetched.Cluster {
			found = fmt.Sprintf("has a higher revision in cluster %s, so each may have writes that the other lacks", newer.cluster)
		}
		return fmt.Errorf(`nothing was changed: the backup ends at revision %d, but %s %s; `+
			`to keep that data instead of the backup's, run "kvd cluster recover" there without --from%s; `+
			`to use the backup as it is, add --revision %[1]d`, latest, newer.host, found, newer.advice)
	}
	for _, b := range f.backups {
		isGivenUp := b.cluster == r.source.Replace
		if !r.isSource(b.url) && !isGivenUp && b.last.Revision > latest && b.last.Time.After(r.fetched.Time) {
			return fmt.Errorf(`nothing was changed: %s ends at revision %d, but this host's backup target %s has newer writes; `+
				`to keep them, run %s; to use the older backup, add --revision %[2]d`,
				r.source.Name, latest, target.DisplayURL(b.url), b.restoreCommand())
		}
	}
	return nil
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

// localRevision returns the revision of this host's data, or 0 unless it is intact and has been in use.
func (r *restoration) localRevision(ctx context.Context, l localState) int64 {
	switch {
	case l.cluster == 0 || l.damage != nil || l.log.Term == member.BootstrapTerm: // A restored member may never have started.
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

// showSource says what is being restored.
func (r *restoration) showSource() {
	cluster := "a cluster"
	if r.fetched.Cluster != 0 {
		cluster = "cluster " + r.fetched.Cluster.String()
	}
	if len(r.contents.Members) > 0 {
		cluster += " with the members " + survey.MembersOf(r.contents.Members).Labels()
	}
	r.Printf("The source is from %s, and was last written at %s.", cluster, r.fetched.Time.UTC().Format(time.RFC3339))
	if own := r.local.cluster; own != 0 && r.fetched.Cluster != 0 && r.fetched.Cluster != own {
		r.Printf("This host's data is from another cluster, %s.", own)
	}
}
