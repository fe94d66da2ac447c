package state

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

// DecodeEntry converts a Raft log entry to the input of Apply. The result is valid until the slot is used again.
func (s *Slot) DecodeEntry(e *raftpb.Entry) (in Entry, err error) {
	in = Entry{Index: e.GetIndex(), Term: e.GetTerm()}
	switch {
	case e.GetType() == raftpb.EntryConfChange:
		in.Change = &raftpb.ConfChange{}
		err = proto.Unmarshal(e.GetData(), in.Change)
	case e.GetType() != raftpb.EntryNormal:
		return in, fmt.Errorf("entry %d has type %s, which this version does not support", in.Index, e.GetType())
	case len(e.GetData()) > 0:
		in.Request, _, err = s.Decode(e.GetData())
	}
	if err != nil {
		return in, fmt.Errorf("decode entry %d: %w", in.Index, err)
	}
	return in, nil
}

// IsWrite reports whether an entry may change keys, users or roles at a client's request. Members write the
// other entries in the course of their work, such as after an election.
func IsWrite(e *raftpb.Entry) bool {
	in, err := new(Slot).DecodeEntry(e)
	r := in.Request
	if err != nil || r == nil || r.Range != nil { // See runCommand for the range.
		return false
	}
	changesKeys := r.Put != nil || r.DeleteRange != nil || r.Txn != nil
	changesUsers := r.AuthUserAdd != nil || r.AuthUserDelete != nil || r.AuthUserChangePassword != nil ||
		r.AuthUserGrantRole != nil || r.AuthUserRevokeRole != nil
	changesRoles := r.AuthRoleAdd != nil || r.AuthRoleDelete != nil || r.AuthRoleGrantPermission != nil || r.AuthRoleRevokePermission != nil
	return changesKeys || changesUsers || changesRoles || r.AuthEnable != nil || r.AuthDisable != nil
}
