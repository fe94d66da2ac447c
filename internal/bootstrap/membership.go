package bootstrap

import (
	"math"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/vfs"
	"kvd/internal/storage/wal"
)

// storedMembership is the membership in a database, which may lag behind the WAL.
type storedMembership struct {
	members *member.Members
	index   uint64 // the consistent index
}

func readStoredMembership(file *store.File) (s storedMembership, err error) {
	err = view(file, func(r store.Reader) error {
		s.index = r.ConsistentIndex().Index
		s.members, err = member.Load(r)
		return err
	})
	return s, err
}

// catchUp applies the WAL's later changes to s.members, and returns the membership on which a recovery of self is decided.
//
// Its voters are those that self needs for an election after a restart, so only committed changes affect them. The commit
// index is synced before a change is applied, and the only voter of a cluster commits its whole WAL when it starts. An
// uncommitted addition yields a learner, because the others may have committed it, and that member may have the newest log.
func (s storedMembership) catchUp(self member.ID, log entryReader, commit, last uint64) (member.View, error) {
	err := eachEntryAfter(log, s.index, last, func(e *raftpb.Entry) error {
		c, ok := parseChange(e)
		// etcd's entries do not record the learner limit, and a surplus learner is only one more host to ask.
		if !ok || s.members.Validate(c, math.MaxInt) != nil {
			return nil
		}
		isOnlyVoter := slices.Equal(s.members.ConfState().GetVoters(), []uint64{uint64(self)})
		if e.GetIndex() > commit && !isOnlyVoter {
			if c.Promote || c.Type == raftpb.ConfChangeRemoveNode || c.Type == raftpb.ConfChangeUpdateNode {
				return nil
			}
			c.Member.Learner = true
		}
		s.members.Apply(c, &store.Batch{})
		return nil
	})
	return s.members.View(), err
}

// CatchUp updates Members and Removed with the changes that only the WAL has. It must precede Release.
func (m *OldMember) CatchUp() error {
	if m.ID == 0 || m.stored.members == nil {
		return nil
	}
	log, err := wal.Check(m.log, wal.Options{})
	if err != nil {
		return err
	}
	received := Paths{Snap: m.snap}.ReceivedSnapshot(log.Start.Index)
	if m.stored.index < log.Start.Index && vfs.Exists(received) { // The next start installs it.
		m.stored, err = lastMembership(received)
		if err != nil {
			return err
		}
	}
	latest, err := m.stored.catchUp(m.ID, &log, log.State.Commit, log.Last)
	m.Members = slices.Clone(latest.Members())
	m.Removed = latest.RemovedIDs()
	return err
}
