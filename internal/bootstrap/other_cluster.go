package bootstrap

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"kvd/internal/member"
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
