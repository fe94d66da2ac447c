package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"kvd/internal/atomicfile"
	"kvd/internal/member"
	"kvd/internal/store"
	"kvd/internal/vfs"
)

// otherClusterError says that this member was to begin a cluster, or has begun one, and that
// another cluster knows it by its peer URL. Two clusters would never become one.
type otherClusterError struct {
	at       string // the peer URL of the member that says so
	cluster  member.ClusterID
	self     member.Member // this one, as that cluster has it
	founding bool          // it has the ID that the options make: the founders disagree
}

// notStarted reports whether that cluster has this member added, and not seen it yet. A member
// that has run, or is a founder, has a name there.
func (e *otherClusterError) notStarted() bool { return e.self.Name == "" }

// Is makes it an ErrCluster or an ErrElsewhere.
func (e *otherClusterError) Is(kind error) bool {
	return e.notStarted() && kind == ErrCluster || !e.notStarted() && kind == ErrElsewhere
}

func (e *otherClusterError) Error() string {
	text := fmt.Sprintf("%s is in cluster %s, which is there already and has this member's peer URL as that of its member %s; set initial-cluster-state=existing to join it",
		e.at, e.cluster, e.self.ID)
	switch {
	case e.founding:
		text += ", or, if it is being founded now, give all its members the same initial-cluster and initial-cluster-token"
	case !e.notStarted():
		text += ", or, if a new one is to take its place, begin that on the other hosts, too, with another initial-cluster-token"
	}
	return text
}

// checkOtherCluster looks for this member in a cluster that is not its own. Nil: it is not there, or it has
// run there and has been given another token since, which is how a cluster is replaced in place.
func (s survey) checkOtherCluster(at string, r member.Report, own member.ClusterID, self member.ID) error {
	m, there := r.At(s.advertised)
	switch {
	case r.Cluster == own || !there:
		return nil
	case m.HasRun() && !r.HasToken(s.token):
		s.log.Warn("a member of the initial cluster is in a cluster of another initial-cluster-token, in which this host has run; "+
			"this member begins a new one, and waits for the others to follow", "address", at, "its-cluster-id", r.Cluster.String(), "cluster-id", own.String())
		return nil
	}
	return &otherClusterError{at, r.Cluster, m, m.ID == self}
}

// queryAll asks all others for their members at once, for a second, and returns the first
// fault that check finds, in the order of the URLs. A member that does not answer has none.
func (s survey) queryAll(ctx context.Context, seeds []Seed, check func(url string, r member.Report) error) error {
	urls := s.otherURLs(seeds)
	found := make([]error, len(urls))
	limited, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var asking sync.WaitGroup
	for i, u := range urls {
		asking.Go(func() {
			if r, err := s.peers.Report(limited, u); err == nil {
				found[i] = check(u, r)
			}
		})
	}
	asking.Wait()
	return cmp.Or(s.firstBlockingFault(seeds, urls, found), ctx.Err())
}

// firstBlockingFault returns the first of the faults that were found at the URLs. That some are in
// another cluster is none as long as the rest can have a leader: one host that was
// forgotten does not keep a cluster from beginning. But where this member was added to
// the other one, and has not run, it is waited for.
func (s survey) firstBlockingFault(seeds []Seed, urls []string, found []error) error {
	elsewhere := map[string]bool{} // by URL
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
	if first == nil || left <= len(seeds)/2 {
		return first
	}
	s.log.Warn("a member of the initial cluster is in another cluster; this one can have a leader without it", "error", first)
	return nil
}

// checkWrongCluster asks the others once more about a cluster that this member has begun and
// that has never had a leader, as far as it knows. If they are in another one that knows
// this member, it was begun by mistake: the start is refused, or, once the options say
// that the cluster exists, the member is made anew to join it. It reports whether it was.
func (m *Member) checkWrongCluster(ctx context.Context, o *Options) (anew bool, err error) {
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
		if err != nil { // a member with a log needs no records
			return false, ctx.Err()
		}
		seeds = found
	}
	o.Progress("asking the other members whether they are in the cluster that this one has begun")
	err = o.survey().queryAll(ctx, seeds, func(url string, r member.Report) error {
		return o.survey().checkOtherCluster(url, r, m.Cluster, m.ID)
	})
	if _, other := errors.AsType[*otherClusterError](err); !other || !o.Existing {
		return false, err
	}
	as, err := candidate{o}.identify(ctx)
	if err != nil {
		return false, err
	}
	o.Logger.Warn("this member had begun a cluster of its own, in which nothing was ever elected; it is made anew to join the one that exists",
		"cluster-id", m.Cluster.String(), "existing-cluster-id", as.cluster.String())
	if err := m.remove(o); err != nil {
		return false, fmt.Errorf("make the member anew: %w", err)
	}
	return true, m.create(ctx, o, as)
}

// everHadLeader reports whether there may be more here than the entries that every founder
// writes by itself: a leader begins with an entry of a later term, and a member that was restored
// from a snapshot has a log that begins behind it, and keys.
func (m *Member) everHadLeader() (hasKeys bool, err error) {
	last, err := m.Log.LastIndex()
	if last == 0 || err != nil { // it has joined, and no member has contacted it yet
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

// remove removes a member that has only the entries it began with. The database goes
// first: without it the log is still whole, and the next start is where this one was.
func (m *Member) remove(o *Options) error {
	if err := errors.Join(m.Log.Close(), m.Store.Close()); err != nil {
		return err
	}
	m.Log, m.Store = nil, nil
	if err := errors.Join(os.Remove(o.Paths().Database), atomicfile.SyncDir(o.Paths().Snap)); err != nil {
		return err
	}
	segments, err := vfs.Glob(filepath.Join(o.Paths().Log, "*.wal"))
	if err != nil {
		return err
	}
	slices.Reverse(segments) // the first one holds the entries
	for _, path := range segments {
		if err := os.Remove(path); err != nil {
			return err
		}
	}
	return atomicfile.SyncDir(o.Paths().Log)
}
