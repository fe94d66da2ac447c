package bootstrap

import (
	"fmt"
	"maps"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/member"
)

// fallbackPeerURL is the peer URL of a member that does not know its own, as etcd
// gives it.
const fallbackPeerURL = "http://localhost:2380"

// forceNew makes this member the only one: behind what is known to be committed
// the log gets changes that remove the others, committed from the start. They
// take the place of entries that no member can have acknowledged.
//
// A member that is alone already has nothing that is not committed, so its log
// stays as it is, however often it is started like this.
func (m *Member) forceNew(o *Options) error {
	hard, _, err := m.Log.InitialState()
	if err != nil {
		return err
	}
	at, err := m.stamp()
	if err != nil {
		return err
	}
	last, err := m.Log.LastIndex()
	if err != nil {
		return err
	}
	// The commit index is not synced with every entry; what is applied was committed.
	commit := min(max(hard.GetCommit(), at.Index), last)
	term := max(hard.GetTerm(), 1) // it has none if no member has contacted it yet
	votes, removed, err := m.configuration(commit)
	if err != nil {
		return err
	}
	members, err := readMembers(m.Store)
	if err != nil {
		return err
	}
	if removed[m.ID] || members.Removed(m.ID) { // the machine would refuse to add it again
		return fmt.Errorf("member %s was removed from its cluster, and its ID cannot come back (force-new-cluster); restore its database, as a snapshot, into an empty directory", m.ID)
	}
	changes := m.changesToBeAlone(votes)
	log := o.Logger.With("cluster-id", m.Cluster.String(), "local-member-id", m.ID.String(), "wal-commit-index", hard.GetCommit())
	if len(changes) == 0 {
		log.Info("forcing restart member", "commit-index", hard.GetCommit())
		return nil
	}
	if last > commit {
		log.Info("discarding uncommitted WAL entries", "entry-index", commit+1, "number-of-discarded-entries", last-commit)
	}
	if err := m.appendCommitted(changes, commit, term, hard.GetVote()); err != nil {
		return fmt.Errorf("cut this member off its cluster: %w", err)
	}
	log.Info("forcing restart member", "commit-index", commit+uint64(len(changes)))
	return nil
}

// configuration returns who is in the cluster at an entry of the log, and whether
// they vote; and whom the log has removed by then.
func (m *Member) configuration(commit uint64) (votes, removed map[member.ID]bool, err error) {
	start := m.Log.Start()
	votes, removed = map[member.ID]bool{}, map[member.ID]bool{}
	for _, id := range start.ConfState.GetVoters() {
		votes[member.ID(id)] = true
	}
	for _, id := range start.ConfState.GetLearners() {
		votes[member.ID(id)] = false
	}
	first, err := m.Log.FirstIndex()
	if err != nil {
		return nil, nil, err
	}
	for first <= commit {
		const atOnce = 1 << 20
		entries, err := m.Log.Entries(first, commit+1, atOnce)
		if err != nil {
			return nil, nil, fmt.Errorf("read the log from entry %d on: %w", first, err)
		}
		for _, e := range entries {
			if err := applyConfChange(votes, removed, e); err != nil {
				return nil, nil, err
			}
		}
		first += uint64(len(entries))
	}
	return votes, removed, nil
}

// applyConfChange does to a configuration what an entry does.
func applyConfChange(votes, removed map[member.ID]bool, e *raftpb.Entry) error {
	if e.GetType() != raftpb.EntryConfChange {
		return nil
	}
	var c raftpb.ConfChange
	if err := proto.Unmarshal(e.GetData(), &c); err != nil {
		return fmt.Errorf("entry %d of the log: %w", e.GetIndex(), err)
	}
	switch id := member.ID(c.GetNodeId()); c.GetType() {
	case raftpb.ConfChangeAddNode:
		votes[id] = true
	case raftpb.ConfChangeAddLearnerNode:
		votes[id] = false
	case raftpb.ConfChangeRemoveNode:
		if votes[id] && voters(votes) == 1 { // the machine refuses that
			return nil
		}
		delete(votes, id)
		removed[id] = true
	}
	return nil
}

func voters(votes map[member.ID]bool) (n int) {
	for _, vote := range votes {
		if vote {
			n++
		}
	}
	return n
}

// changesToBeAlone returns the changes that leave this member alone. It comes first, as there
// must be a voter at every moment.
func (m *Member) changesToBeAlone(votes map[member.ID]bool) []*raftpb.ConfChange {
	var changes []*raftpb.ConfChange
	switch voting, known := votes[m.ID]; {
	case !known:
		self := member.Member{ID: m.ID, PeerURLs: []string{fallbackPeerURL}}
		changes = append(changes, member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Member: self}.Entry(0))
	case !voting: // etcd would remove the last voter, and panic
		changes = append(changes, member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Promote: true}.Entry(0))
	}
	for _, id := range slices.Sorted(maps.Keys(votes)) {
		if id != m.ID {
			changes = append(changes, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id}.Entry(0))
		}
	}
	return changes
}
