package member

import (
	"slices"

	"kvd/internal/state/kvhash"
)

// Report is another member's description of its cluster.
type Report struct {
	Cluster ClusterID
	Members []Member
	History History // zero if the sender is etcd
	Token   ID      // TokenDigest of the sender's token; 0 if the sender is etcd
	// MaxLearners is the sender's max-learners setting. It is nil if the sender is etcd.
	MaxLearners *int
}

// TokenDigest returns a digest of an initial-cluster-token. It reveals no more about the token than
// member IDs do.
func TokenDigest(token string) ID { return NewID(nil, token) }

// HasRun reports whether the member has published its attributes, which requires a leader.
func (m Member) HasRun() bool { return len(m.ClientURLs) > 0 }

// Member returns the member with the given ID, and whether it exists.
func (r Report) Member(id ID) (Member, bool) {
	return r.find(func(m Member) bool { return m.ID == id })
}

// At returns the member that has any of the given peer URLs.
func (r Report) At(urls []string) (Member, bool) {
	return r.find(func(m Member) bool { return ShareURL(m.PeerURLs, urls) })
}

// SameURLs reports whether two lists have the same URLs, in any order.
func SameURLs(a, b []string) bool {
	return slices.Equal(slices.Sorted(slices.Values(a)), slices.Sorted(slices.Values(b)))
}

// ShareURL reports whether two lists have a URL in common.
func ShareURL(a, b []string) bool {
	return slices.ContainsFunc(a, func(url string) bool { return slices.Contains(b, url) })
}

// ShareOther reports whether two member lists have a member other than id in common. The two sides of a
// split brain have none but the recovered member, because IDs are never reused.
func ShareOther(a, b []Member, id ID) bool {
	return slices.ContainsFunc(a, func(m Member) bool {
		_, isShared := Report{Members: b}.Member(m.ID)
		return isShared && m.ID != id
	})
}

func (r Report) find(match func(Member) bool) (Member, bool) {
	if at := slices.IndexFunc(r.Members, match); at >= 0 {
		return r.Members[at], true
	}
	return Member{}, false
}

// AwaitsRestoreAt reports whether the cluster was restored with an initial member at these peer
// URLs that has not run yet. That member must be restored from the same snapshot, because the
// leader does not send it the data that precedes the Raft log.
func (r Report) AwaitsRestoreAt(urls []string) bool {
	m, found := r.At(urls)
	return found && r.History.Restored() && m.Started() && !m.HasRun()
}

// HasToken reports whether there is evidence that the cluster uses the given initial-cluster-token.
func (r Report) HasToken(token string) bool {
	_, initialMember := r.find(func(m Member) bool { return m.ID == NewID(m.PeerURLs, token) })
	return initialMember || r.Token == TokenDigest(token)
}

// Hash is a member's hash of its keyspace.
type Hash = kvhash.Hash
