package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/parallel"
	"kvd/internal/cluster/hoststate"
	"kvd/internal/state/member"
	"kvd/internal/state/quorum"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
)

// otherClusterError means that this member is bootstrapping, or has bootstrapped, a cluster while
// another cluster already lists its peer URL. The two clusters would never merge.
type otherClusterError struct {
	at      string // peer URL of the reporting member
	cluster member.ClusterID
	self    member.Member // this member's record in that cluster
	sameIDs bool          // the IDs match, so the initial members' options disagree
}

// notStarted reports whether this member was added to that cluster but has never run in it. Initial
// members, and members that have run, have a name there.
func (e *otherClusterError) notStarted() bool { return e.self.Name == "" }

// Is matches ErrCluster if the member has not run in that cluster, and ErrElsewhere otherwise.
func (e *otherClusterError) Is(kind error) bool {
	return e.notStarted() && kind == ErrCluster || !e.notStarted() && kind == ErrElsewhere
}

func (e *otherClusterError) Error() string {
	text := fmt.Sprintf("%s is in cluster %s, which already exists and has this member's peer URL registered for its member %s; "+
		"set initial-cluster-state=existing to join it",
		e.at, e.cluster, e.self.ID)
	switch {
	case e.sameIDs:
		text += ", or, if it is being bootstrapped now, give all its members the same initial-cluster and initial-cluster-token"
	case !e.notStarted():
		text += ". To replace that cluster instead, bootstrap a new one on all hosts, with another initial-cluster-token"
	}
	return text
}

// checkOtherCluster returns an error if the report shows this member in a cluster other than its
// own. It makes an exception if the member has run there and now has a different token, which is
// how a cluster is replaced in place.
func (q peerQuery) checkOtherCluster(at string, r member.Report, own member.ClusterID, self member.ID) error {
	m, isListed := r.At(q.advertised)
	state := hoststate.Of(hoststate.Facts{
		HasPast: true, Listing: hoststate.ListedIf(isListed), Identity: hoststate.Compare(own, r.Cluster), SharesHost: isListed,
	})
	switch {
	case state != hoststate.Unknown: // The cluster is this member's own, or has no claim to its address.
		return nil
	case m.HasRun() && !r.HasToken(q.token):
		q.log.Warn("a member of the initial cluster is in a cluster with another initial-cluster-token, in which this host has run; "+
			"bootstrapping a new cluster and waiting for the others to follow",
			"address", at, "its-cluster-id", r.Cluster.String(), "cluster-id", own.String())
		return nil
	}
	return &otherClusterError{at, r.Cluster, m, m.ID == self}
}

// queryAll queries all other members concurrently, for up to probeTimeout, and calls check on each
// report. It returns the first error that blocks the start, in URL order. Members that do not
// respond are ignored.
func (q peerQuery) queryAll(ctx context.Context, seeds []Seed, check func(url string, r member.Report) error) error {
	urls := q.otherURLs(seeds)
	limited, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	found := parallel.Map(urls, func(u string) error {
		if r, err := q.peers.Report(limited, u); err == nil {
			return check(u, r)
		}
		return nil
	})
	return cmp.Or(q.firstBlockingError(seeds, urls, found), ctx.Err())
}

// firstBlockingError returns the first of the given errors that must block the start. Members that
// belong to another cluster do not block the start as long as the remaining members form a quorum,
// so one forgotten host cannot prevent bootstrapping. The start is always blocked if the other
// cluster has added this member and is waiting for it.
func (q peerQuery) firstBlockingError(seeds []Seed, urls []string, found []error) error {
	elsewhere := map[string]bool{} // keyed by URL
	var first error
	for i, err := range found {
		var other *otherClusterError
		switch {
		case err == nil:
		case !errors.As(err, &other) || other.notStarted():
			return err
		default:
			elsewhere[urls[i]] = true
			first = cmp.Or(first, err)
		}
	}
	left := len(seeds)
	for _, seed := range seeds {
		if slices.ContainsFunc(seed.PeerURLs, func(u string) bool { return elsewhere[u] }) {
			left--
		}
	}
	if first == nil || left < quorum.Size(len(seeds)) {
		return first
	}
	q.log.Warn("a member of the initial cluster is in another cluster; this cluster can reach quorum without it", "error", first)
	return nil
}

// checkWrongCluster queries the other members again if this member bootstrapped a cluster and has
// never seen a leader. If they belong to another cluster that lists this member, the bootstrap was
// a mistake and the start fails. Once the operator sets initial-cluster-state=existing,
// checkWrongCluster instead reinitializes the member to join that cluster, and returns true.
func (m *Member) checkWrongCluster(ctx context.Context, o *Options) (reinitialized bool, err error) {
	if o.ForceNew || len(o.Cluster) < 2 && o.SRV.Domain == "" {
		return false, nil
	}
	if had, err := m.everHadLeader(); had || err != nil {
		return false, err
	}
	seeds := o.Cluster
	if o.SRV.Domain != "" {
		limited, cancel := context.WithTimeout(ctx, probeTimeout)
		found, err := o.srvFinder().seeds(limited)
		cancel()
		if err != nil { // an initialized member can start without SRV records
			return false, ctx.Err()
		}
		seeds = found
	}
	o.Progress("asking the other members whether they are in the cluster that this member bootstrapped")
	err = o.peerQuery().queryAll(ctx, seeds, func(url string, r member.Report) error {
		return o.peerQuery().checkOtherCluster(url, r, m.Cluster, m.ID)
	})
	if _, other := errors.AsType[*otherClusterError](err); !other || !o.Existing {
		return false, err
	}
	ident, err := candidate{o}.identify(ctx)
	if err != nil {
		return false, err
	}
	o.Logger.Warn("this member bootstrapped its own cluster, which never elected a leader; reinitializing it to join the existing cluster",
		"cluster-id", m.Cluster.String(), "existing-cluster-id", ident.cluster.String())
	if err := m.remove(o); err != nil {
		return false, fmt.Errorf("reinitialize the member: %w", err)
	}
	return true, m.create(ctx, o, ident)
}

// everHadLeader reports whether the member may hold more than the bootstrap entries. A leader's
// first entry has a later term, and a restored member has keys and a WAL that starts after a
// snapshot.
func (m *Member) everHadLeader() (hasKeys bool, err error) {
	last, err := m.Log.LastIndex()
	if last == 0 || err != nil { // it joined a cluster and has not been contacted yet
		return true, err
	}
	term, err := m.Log.Term(last)
	if err != nil || term > 1 || m.Log.Start().Index > 0 {
		return true, err
	}
	err = view(m.Store, func(r store.Reader) error {
		r.Scan(store.Key, nil, nil, func(_, _ []byte) bool { hasKeys = true; return false })
		return nil
	})
	return hasKeys, err
}

// remove deletes a member that has only the bootstrap entries. It deletes the database first: the
// WAL is then still complete, so a crash leaves the next start in the same situation as this one.
func (m *Member) remove(o *Options) error {
	if err := errors.Join(m.Log.Close(), m.Store.Close()); err != nil {
		return err
	}
	m.Log = nil
	m.Store = nil
	if err := errors.Join(os.Remove(o.Paths().Database), atomicfile.SyncDir(o.Paths().Snap)); err != nil {
		return err
	}
	segments, err := vfs.Glob(filepath.Join(o.Paths().Log, "*.wal"))
	if err != nil {
		return err
	}
	slices.Reverse(segments) // delete the first segment, which holds the entries, last
	for _, path := range segments {
		if err := os.Remove(path); err != nil {
			return err
		}
	}
	return atomicfile.SyncDir(o.Paths().Log)
}
