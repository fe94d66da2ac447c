package member

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// View is an immutable snapshot of Members. It is safe for concurrent use.
type View struct{ membership *membership }

// Members returns all members, sorted by ID. The caller must not modify them.
func (v View) Members() []Member { return v.membership.members }

// Member returns the member with the given ID, and whether it exists.
func (v View) Member(id ID) (Member, bool) { return v.membership.member(id) }

// Removed reports whether the ID belongs to a member that has been removed.
func (v View) Removed(id ID) bool {
	_, removed := slices.BinarySearch(v.membership.removed, id)
	return removed
}

// RemovedIDs returns the IDs of all removed members, ascending. The caller must not
// change them.
func (v View) RemovedIDs() []ID { return v.membership.removed }

// ClusterVersion returns the version that all members support, or the zero Version until they have
// agreed on one.
func (v View) ClusterVersion() Version { return v.membership.version }

// Downgrade returns the state of the cluster downgrade.
func (v View) Downgrade() Downgrade { return v.membership.downgrade }

// ConfState returns the Raft configuration, which is derived from the members.
func (v View) ConfState() *raftpb.ConfState {
	cs := &raftpb.ConfState{AutoLeave: new(bool)}
	for _, m := range v.membership.members {
		if m.Learner {
			cs.Learners = append(cs.Learners, uint64(m.ID))
		} else {
			cs.Voters = append(cs.Voters, uint64(m.ID))
		}
	}
	return cs
}

// Tree returns the membership as the v2 store dump that etcd's Raft snapshots contain.
func (v View) Tree() []byte { return encodeTree(v.membership) }
