package bootstrap

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/cluster/survey"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

// fallbackPeerURL is the peer URL that etcd assigns to a member that does not know its own.
const fallbackPeerURL = "http://localhost:2380"

// forceNew makes this member the only member of its cluster. It commits the whole WAL, because the
// commit index lags behind the writes that were acknowledged. It then appends committed entries
// that remove the other members. It fails if the others have quorum, unless mayBeCopy is set and
// this process runs on a copy of a member's data.
func (m *Member) forceNew(ctx context.Context, o *Options, mayBeCopy bool) error {
	hard, _, err := m.Log.InitialState()
	if err != nil {
		return err
	}
	at, err := m.consistentIndex()
	if err != nil {
		return err
	}
	last, err := m.Log.LastIndex()
	if err != nil {
		return err
	}
	// The commit index is not synced with every entry, but an applied entry is always committed.
	commit := min(max(hard.GetCommit(), at.Index), last)
	members, err := readMembers(m.Store)
	if err != nil {
		return err
	}
	votes, tail, err := m.finalConfiguration(o, members, commit, last)
	if err != nil {
		return err
	}
	changes := m.changesToSingleMember(votes)
	log := o.Logger.With("cluster-id", m.Cluster.String(), "local-member-id", m.ID.String(), "wal-commit-index", hard.GetCommit())
	if len(changes) == 0 && commit == last {
		log.Info("forcing restart member", "commit-index", hard.GetCommit())
		return nil
	}
	isCopy, err := m.checkMayForce(ctx, o, commit, last, mayBeCopy)
	if err := cmp.Or(ctx.Err(), err); err != nil {
		return err
	}
	if isCopy { // A copy must never contact the members of its original.
		err = m.paths.WriteRecovery(Recovery{})
	} else {
		others := slices.DeleteFunc(slices.Sorted(maps.Keys(votes)), func(id member.ID) bool { return id == m.ID })
		err = m.recordRecovery(members, others)
	}
	if err != nil {
		return fmt.Errorf("record the former members: %w", err)
	}
	if len(tail) > 0 {
		if err := m.Log.Append(hard, tail, true); err != nil {
			return fmt.Errorf("force a new cluster: %w", err)
		}
	}
	term := max(hard.GetTerm(), 1) // the term is 0 if no member has contacted this one yet
	if err := m.appendCommitted(changes, last, term, hard.GetVote()); err != nil {
		return fmt.Errorf("force a new cluster: %w", err)
	}
	m.hideOthers(members, votes)
	log.Info("forcing restart member", "commit-index", last+uint64(len(changes)), "number-of-kept-uncommitted-entries", last-commit)
	return nil
}

// checkMayForce asks the other members, as the request or the option requires. last is the end of the WAL.
func (m *Member) checkMayForce(ctx context.Context, o *Options, commit, last uint64, mayBeCopy bool) (isCopy bool, _ error) {
	stored, err := readStoredMembership(m.Store)
	if err != nil {
		return false, err
	}
	members, err := stored.catchUp(m.ID, m.Log, commit, last)
	if err != nil {
		return false, err
	}
	self, _ := members.Member(m.ID)
	check := forceCheck{o, m.ID, m.Cluster}
	switch {
	case !o.ForceNew:
		return false, m.checkRequest(ctx, o, members, last)
	case len(members.Members()) <= 1:
		return false, nil
	case mayBeCopy && check.isCopy(ctx, self):
		return true, nil
	}
	return false, check.checkQuorumLost(ctx, members.Members())
}

// recordRecovery adds members to the Recovery. It takes their URLs from the
// database and from the WAL, which may be ahead of it.
func (m *Member) recordRecovery(stored *member.Members, former []member.ID) error {
	urls := map[member.ID][]string{}
	for _, other := range stored.Members() {
		urls[other.ID] = other.PeerURLs
	}
	last, err := m.Log.LastIndex()
	if err != nil {
		return err
	}
	term, err := m.Log.Term(last)
	if err != nil {
		return err
	}
	err = eachEntry(m.Log, last, func(e *raftpb.Entry) error {
		if c, ok := parseChange(e); ok && len(c.Member.PeerURLs) > 0 {
			urls[c.ID] = c.Member.PeerURLs
		}
		return nil
	})
	if err != nil {
		return err
	}
	earlier, _ := m.paths.ReadRecovery() // A damaged record must not prevent a recovery.
	r := Recovery{Time: time.Now(), Kept: peer.Extent{Cluster: m.Cluster, Log: peer.LogEnd{Term: term, Index: last}}}
	for _, other := range earlier.Former {
		if !slices.Contains(former, other.ID) { // The members of an earlier recovery may still return.
			other.Kept = cmp.Or(other.Kept, earlier.Kept)
			r.Former = append(r.Former, other)
		}
	}
	for _, id := range former {
		known, _ := stored.Member(id)
		r.Former = append(r.Former, FormerMember{Member: member.Member{ID: id, Name: known.Name, PeerURLs: urls[id]}})
	}
	return m.paths.WriteRecovery(r)
}

// finalConfiguration returns the membership at the end of the WAL, as configuration does. An
// uncommitted removal of this member would leave no member, so it is disregarded. In that case, the
// caller must overwrite the end of the WAL with the entries in tail, in which an empty entry
// replaces the removal.
func (m *Member) finalConfiguration(
	o *Options, stored *member.Members, commit, last uint64,
) (votes map[member.ID]bool, tail []*raftpb.Entry, err error) {
	start, err := m.startConfState(o)
	if err != nil {
		return nil, nil, err
	}
	votes, removed, err := configuration(m.Log, start, commit)
	if err != nil {
		return nil, nil, err
	}
	if removed[m.ID] || stored.Removed(m.ID) { // the state machine would reject adding it again
		return nil, nil, fmt.Errorf("member %s was removed from its cluster, and force-new-cluster cannot reuse its ID; "+
			"restore its database, as a snapshot, into an empty directory", m.ID)
	}
	err = eachEntry(m.Log, last, func(e *raftpb.Entry) error {
		if e.GetIndex() <= commit {
			return nil
		}
		switch c, ok := parseChange(e); {
		case ok && c.Type == raftpb.ConfChangeRemoveNode && c.ID == m.ID:
			tail = append(tail, &raftpb.Entry{Type: raftpb.EntryNormal.Enum(), Term: e.Term, Index: e.Index})
			return nil
		case len(tail) > 0:
			tail = append(tail, e)
		}
		return applyConfChange(votes, removed, e)
	})
	return votes, tail, err
}

// hideOthers records the other members, so that PeerView can hide them. It covers the members in the
// database and the members that the WAL adds. It also removes them from the stored argument.
func (m *Member) hideOthers(stored *member.Members, votes map[member.ID]bool) {
	m.forcedOut = slices.Collect(maps.Keys(votes))
	for _, other := range slices.Clone(stored.Members()) {
		if other.ID != m.ID {
			m.forcedOut = append(m.forcedOut, other.ID)
			stored.Apply(member.Change{Type: raftpb.ConfChangeRemoveNode, ID: other.ID}, &store.Batch{})
		}
	}
	m.forcedOut = slices.DeleteFunc(m.forcedOut, func(id member.ID) bool { return id == m.ID })
	m.forcedView = stored.View()
}

// startConfState returns the Raft configuration at the start of the WAL. etcd 3.4 writes it only to
// the .snap file.
func (m *Member) startConfState(o *Options) (*raftpb.ConfState, error) {
	start := m.Log.Start()
	if start.Index == 0 || len(start.ConfState.GetVoters()) > 0 {
		return start.ConfState, nil
	}
	snapshot, err := wal.ReadSnap(o.Paths().Snap, start)
	if err != nil {
		return nil, fmt.Errorf("read the members at the start of the WAL: %w", err)
	}
	return snapshot.GetMetadata().GetConfState(), nil
}

// configuration returns the membership as of the entry at commit, given the configuration at the
// start of the WAL. votes maps each member to whether it is a voter, and removed holds the members
// that the WAL's entries removed.
func configuration(log *wal.Log, start *raftpb.ConfState, commit uint64) (votes, removed map[member.ID]bool, err error) {
	votes = map[member.ID]bool{}
	removed = map[member.ID]bool{}
	for _, id := range start.GetVoters() {
		votes[member.ID(id)] = true
	}
	for _, id := range start.GetLearners() {
		votes[member.ID(id)] = false
	}
	err = eachEntry(log, commit, func(e *raftpb.Entry) error { return applyConfChange(votes, removed, e) })
	return votes, removed, err
}

// entryReader is an open WAL, or one that wal.Check has read.
type entryReader interface {
	FirstIndex() (uint64, error)
	Entries(lo, hi, size uint64) ([]*raftpb.Entry, error)
}

// eachEntry calls visit for the WAL's entries up to index last, and stops at the first error.
func eachEntry(log *wal.Log, last uint64, visit func(*raftpb.Entry) error) error {
	return eachEntryAfter(log, 0, last, visit)
}

// eachEntryAfter is like eachEntry, but skips the entries up to index after.
func eachEntryAfter(log entryReader, after, last uint64, visit func(*raftpb.Entry) error) error {
	first, err := log.FirstIndex()
	if err != nil {
		return err
	}
	for first = max(first, after+1); first <= last; {
		const atOnce = 1 << 20
		entries, err := log.Entries(first, last+1, atOnce)
		if err != nil {
			return fmt.Errorf("read the WAL from entry %d: %w", first, err)
		}
		for _, e := range entries {
			if err := visit(e); err != nil {
				return err
			}
		}
		first += uint64(len(entries))
	}
	return nil
}

// applyConfChange applies an entry to votes and removed if it is a membership change.
func applyConfChange(votes, removed map[member.ID]bool, e *raftpb.Entry) error {
	if e.GetType() != raftpb.EntryConfChange {
		return nil
	}
	var c raftpb.ConfChange
	if err := proto.Unmarshal(e.GetData(), &c); err != nil {
		return fmt.Errorf("WAL entry %d: %w", e.GetIndex(), err)
	}
	switch id := member.ID(c.GetNodeId()); c.GetType() {
	case raftpb.ConfChangeAddNode:
		votes[id] = true
	case raftpb.ConfChangeAddLearnerNode:
		votes[id] = false
	case raftpb.ConfChangeRemoveNode:
		if votes[id] && voters(votes) == 1 { // the state machine rejects removing the last voter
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

// changesToSingleMember returns the changes that make this member the only one. Its own addition or
// promotion comes first, because the cluster must always have a voter.
func (m *Member) changesToSingleMember(votes map[member.ID]bool) []*raftpb.ConfChange {
	var changes []*raftpb.ConfChange
	switch voting, known := votes[m.ID]; {
	case !known:
		self := member.Member{ID: m.ID, PeerURLs: []string{fallbackPeerURL}}
		changes = append(changes, member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Member: self}.Entry(0))
	case !voting: // etcd would remove the last voter and panic
		changes = append(changes, member.Change{Type: raftpb.ConfChangeAddNode, ID: m.ID, Promote: true}.Entry(0))
	}
	for _, id := range slices.Sorted(maps.Keys(votes)) {
		if id != m.ID {
			changes = append(changes, member.Change{Type: raftpb.ConfChangeRemoveNode, ID: id}.Entry(0))
		}
	}
	return changes
}

// liveClusterError means that a member must not force a new cluster, because its cluster still has
// quorum. The other members would exit, and the writes that only they have would be lost.
type liveClusterError struct {
	name, at string // a member that has quorum
}

// Is matches ErrCluster, because a restart with the same options would fail again.
func (e *liveClusterError) Is(kind error) bool { return kind == ErrCluster }

func (e *liveClusterError) Error() string {
	return fmt.Sprintf("force-new-cluster was not applied, because the cluster is alive: %s at %s has quorum; "+
		"remove the option to start this member normally, or stop the other members to discard their data; "+
		"to run a copy of this data as a separate cluster, give it its own initial-cluster and initial-advertise-peer-urls", e.name, e.at)
}

// forceCheck decides whether a member may force a new cluster.
type forceCheck struct {
	o       *Options
	self    member.ID
	cluster member.ClusterID
}

// checkQuorumLost returns a liveClusterError if another member of this cluster has quorum.
// Members that do not respond count as lost.
func (c forceCheck) checkQuorumLost(ctx context.Context, all []member.Member) error {
	c.o.Progress("asking the other members whether they have quorum")
	ctx, cancel := context.WithTimeout(ctx, c.o.RequestTimeout)
	defer cancel()
	if live := survey.WithQuorum(ctx, c.o.Peers, c.cluster, survey.MembersOf(all).Without(c.self)); len(live) > 0 {
		return &liveClusterError{live[0].Name, live[0].PeerURLs[0]}
	}
	return nil
}

// isCopy reports whether this process runs on a copy of the member's data: either the process has
// different peer URLs, or another process responds at the member's registered URLs. The other
// members never contact a copy, and PeerView keeps it from contacting them, so it may force a new
// cluster while they run.
func (c forceCheck) isCopy(ctx context.Context, self member.Member) bool {
	if c.o.hasMoved(self) {
		return true
	}
	// This process does not serve its peer port yet, so any response comes from another process.
	r, err := c.o.peerQuery().members(ctx, self.PeerURLs, probeTimeout)
	return err == nil && r.Cluster == c.cluster
}

// PeerView returns the membership that the transport must use in place of v. It differs from v only
// while the state machine has yet to apply the removals of a forced start. Contact with those
// members could disrupt a cluster that is still running.
func (m *Member) PeerView(v member.View) member.View {
	if slices.ContainsFunc(v.Members(), func(other member.Member) bool { return slices.Contains(m.forcedOut, other.ID) }) {
		return m.forcedView
	}
	return v
}

// Forced reports whether Open has removed other members from the cluster.
func (m *Member) Forced() bool { return len(m.forcedOut) > 0 }
