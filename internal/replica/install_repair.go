package replica

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
)

// membersToRepair returns the membership in a snapshot's message if the sender may be etcd 3.5,
// whose database can have incorrect membership rows. Otherwise it returns nil. It rejects a
// snapshot with v2 keys, which this member would lose.
func membersToRepair(s *raftpb.Snapshot) (*member.Members, error) {
	if len(s.GetData()) == 0 || member.TreeVersion(s.GetData()).RowsAreReliable() {
		return nil, nil
	}
	tree, err := member.ParseTree(s)
	switch {
	case err != nil:
		return nil, fmt.Errorf("%w: %w", ErrSnapshot, err)
	case tree.V2Key != "":
		return nil, fmt.Errorf("%w: it contains the key %q of %w", ErrSnapshot, tree.V2Key, state.ErrV2)
	}
	return tree.Members, nil
}

// repairMembership corrects the membership rows of the received database at path. This must happen
// before raft sees the snapshot, because a restart can install the file from then on.
func (r *Replica) repairMembership(path string, want member.View) (err error) {
	defer store.Catch(&err)
	file, err := store.Open(path, store.Options{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()
	stored, at, err := readMembers(file)
	if err != nil {
		return err
	}
	rows := &store.Batch{}
	differences := stored.Repair(want, rows)
	if len(differences) == 0 {
		return nil
	}
	for _, difference := range differences {
		r.logger.Info("correcting a membership record of a received snapshot", "correction", difference, "snapshot-index", at.Index)
	}
	return file.Commit(at, rows)
}

func readMembers(file *store.File) (*member.Members, store.ConsistentIndex, error) {
	reader, err := file.Read()
	if err != nil {
		return nil, store.ConsistentIndex{}, err
	}
	defer reader.Close()
	members, err := member.Load(reader)
	return members, reader.ConsistentIndex(), err
}
