package replica

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state/member"
	"kvd/internal/storage/store"
)

// checkPosition checks a received database's consistent index against the snapshot message m. The
// database must be at the message's entry, or at a later entry that the sender could have applied.
func checkPosition(m *raftpb.Message, at store.ConsistentIndex) error {
	meta := m.GetSnapshot().GetMetadata()
	same := at.Index == meta.GetIndex() && (at.Term == 0 || at.Term == meta.GetTerm())
	ahead := at.Index > meta.GetIndex() && at.Term != 0 && meta.GetTerm() <= at.Term && at.Term <= m.GetTerm()
	if !same && !ahead {
		return fmt.Errorf("%w: the message specifies entry %d of term %d, but the database is at entry %d of term %d",
			ErrSnapshot, meta.GetIndex(), meta.GetTerm(), at.Index, at.Term)
	}
	return nil
}

// advanceSnapshot handles a database, stored at path, that is ahead of its message m. It returns a
// copy of m whose snapshot describes that database. The logged argument is the result of
// membersToRepair for m. See "A database that is ahead of its message" in DESIGN.md.
func advanceSnapshot(m *raftpb.Message, path string, logged *member.Members) (_ *raftpb.Message, err error) {
	defer store.Catch(&err)
	file, err := store.Open(path, store.Options{ReadOnly: true})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	members, at, err := readMembers(file)
	if err != nil {
		return nil, err
	}
	if logged != nil {
		if mayHaveChanged(logged.View(), members.View()) {
			return nil, fmt.Errorf("%w: the database is at entry %d, and etcd 3.5 does not reliably record its members; "+
				"the leader can send a valid snapshot once it has a quorum without this member", ErrSnapshot, at.Index)
		}
		members.Repair(logged.View(), &store.Batch{})
	}
	advanced := proto.CloneOf(m)
	advanced.Snapshot = &raftpb.Snapshot{
		Data:     members.Tree(),
		Metadata: &raftpb.SnapshotMetadata{ConfState: members.ConfState(), Index: &at.Index, Term: &at.Term},
	}
	return advanced, nil
}

// mayHaveChanged reports whether the Raft configuration or the cluster version may differ between a
// snapshot's message (logged) and the newer etcd 3.5 database that came with it (rows). The
// database records every addition and removal, but may not record a promotion, so any learner
// counts as a possible change.
func mayHaveChanged(logged, rows member.View) bool {
	sameVoter := func(was, row member.Member) bool { return was.ID == row.ID && !was.Learner }
	return !slices.EqualFunc(logged.Members(), rows.Members(), sameVoter) ||
		!slices.Equal(logged.RemovedIDs(), rows.RemovedIDs()) ||
		logged.ClusterVersion() != rows.ClusterVersion()
}
