package member

import (
	"encoding/json"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
)

// Change is a membership change, as recorded in a Raft log entry.
type Change struct {
	Type    raftpb.ConfChangeType
	ID      ID
	Member  Member // complete for an addition or an update; otherwise only ID is set
	Promote bool   // the addition promotes a learner to a voter
	// MaxLearners is the learner limit that the proposer chose for this addition. It is 0 in
	// entries from etcd, and in stored entries from kvd up to 1.8.
	MaxLearners int
}

// changeContext is the JSON context of an addition or an update in the Raft log. etcd ignores
// maxLearners, and does not store it in the member's record.
type changeContext struct {
	Member
	Promote     bool `json:"isPromote,omitempty"`
	MaxLearners int  `json:"maxLearners,omitempty"`
}

// ParseChange decodes a membership change from the Raft log. It returns an error for data that etcd
// could not have written.
func ParseChange(cc *raftpb.ConfChange) (Change, error) {
	c := Change{Type: cc.GetType(), ID: ID(cc.GetNodeId())}
	switch c.Type {
	case raftpb.ConfChangeRemoveNode:
		c.Member.ID = c.ID
		return c, nil
	case raftpb.ConfChangeAddNode, raftpb.ConfChangeAddLearnerNode, raftpb.ConfChangeUpdateNode:
	default:
		return Change{}, fmt.Errorf("change of member %s: unknown type %d", c.ID, int32(c.Type))
	}
	var context changeContext
	if err := json.Unmarshal(cc.GetContext(), &context); err != nil {
		return Change{}, fmt.Errorf("change of member %s: context: %w", c.ID, err)
	}
	if context.Member.ID != c.ID {
		return Change{}, fmt.Errorf("change of member %s: the context refers to member %s", c.ID, context.Member.ID)
	}
	c.Member = context.Member
	c.MaxLearners = context.MaxLearners
	c.Promote = context.Promote && c.Type != raftpb.ConfChangeUpdateNode
	return c, nil
}

// Entry encodes the change for the Raft log. A requestID of 0 is omitted, as in the entries that
// bootstrap a cluster.
func (c Change) Entry(requestID uint64) *raftpb.ConfChange {
	id := uint64(c.ID)
	cc := &raftpb.ConfChange{Type: c.Type.Enum(), NodeId: &id}
	if requestID != 0 {
		cc.Id = &requestID
	}
	m := c.Member
	m.ID = c.ID
	if c.Type != raftpb.ConfChangeRemoveNode {
		cc.Context = mustJSON(changeContext{m, c.Promote, c.MaxLearners})
	}
	return cc
}

// mustJSON encodes a value whose type can always be encoded as JSON.
func mustJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("member: cannot encode %T as JSON: %v", v, err))
	}
	return b
}
