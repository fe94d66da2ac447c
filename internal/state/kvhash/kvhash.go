// Package kvhash decides when the members' hashes of their keyspaces can be compared. It holds the rules
// that follow from etcd's behavior, for the members' corruption checks and for clients alike.
package kvhash

import "cmp"

// Hash is a member's hash of its keyspace.
type Hash struct {
	Hash      uint32
	Revision  int64 // the member's newest revision when it responded
	Compacted int64 // the hash excludes history up to this revision; -1 if none
	At        int64 // the revision that was hashed
	// Unverified is true if the member has installed a snapshot, and has not confirmed its data with
	// other members since. etcd does not report it.
	Unverified bool
}

// Response is implemented by etcd's HashKVResponse.
type Response interface {
	GetHash() uint32
	GetHashRevision() int64
	GetCompactRevision() int64
}

// FromResponse converts a response whose header has the revision newest. A requested revision of 0 stands
// for the newest one.
func FromResponse(r Response, newest, requested int64) Hash {
	at := cmp.Or(r.GetHashRevision(), requested, newest) // etcd 3.5 does not report the revision that it hashed.
	return Hash{Hash: r.GetHash(), Revision: newest, Compacted: r.GetCompactRevision(), At: at}
}

// Comparable reports whether two hashes cover the same revisions. Other hashes differ even if the
// data is the same.
func (h Hash) Comparable(other Hash) bool {
	return h.At == other.At && max(h.Compacted, 0) == max(other.Compacted, 0)
}

// Request returns the revision to request from another member for a hash that is comparable with h.
// For the revision of a compaction, a member would return the hash from before that compaction, so
// Request then returns 0, which stands for the newest revision.
func (h Hash) Request() int64 {
	if h.At == h.Compacted {
		return 0
	}
	return h.At
}

// IsUnreliableOnEtcd reports whether an etcd member with the same data may return a different hash.
//
// While the keyspace is empty, etcd hashes every row that its compaction has not removed yet, and
// nothing shows when the compaction has finished. kvd returns the final hash immediately.
func (h Hash) IsUnreliableOnEtcd(keyspaceIsEmpty bool) bool {
	return keyspaceIsEmpty && h.Compacted > 0
}
