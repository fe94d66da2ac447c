package replica

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/storage/wal"
)

// CheckDurable returns an error if m depends on state that the WAL does not have yet. If such a
// message left, a crash could make this member contradict it.
//
// Pre-votes, rejections, heartbeat responses and forwarded requests promise nothing. A message of
// an earlier term needs no check either, because the member can never return to that term.
func CheckDurable(m *raftpb.Message, on wal.Durable) error {
	durable := m.GetTerm() == on.Term
	switch m.GetType() {
	case raftpb.MsgVote:
		durable = durable && on.Vote == m.GetFrom()
	case raftpb.MsgVoteResp:
		durable = durable && on.Vote == m.GetTo()
	case raftpb.MsgAppResp:
		durable = durable && on.LastIndex >= m.GetIndex()
	case raftpb.MsgApp, raftpb.MsgHeartbeat, raftpb.MsgSnap, raftpb.MsgTimeoutNow, raftpb.MsgReadIndexResp:
		// The sender leads this term. It may send entries that it has not written yet, because it
		// counts toward their quorum only through its own MsgAppResp.
	default:
		return nil
	}
	if durable || m.GetReject() || m.GetTerm() < on.Term {
		return nil
	}
	return fmt.Errorf("%s of term %d with index %d for member %x is ahead of the WAL, which has %+v",
		m.GetType(), m.GetTerm(), m.GetIndex(), m.GetTo(), on)
}

// assertDurable panics unless all messages pass CheckDurable. It runs in every build, because
// exiting is better than losing an acknowledged write.
func (e *environment) assertDurable(messages ...*raftpb.Message) {
	on := e.deps.WAL.Durable()
	for _, m := range messages {
		if err := CheckDurable(m, on); err != nil {
			panic("replica: " + err.Error())
		}
	}
}

// assertLogged panics unless the WAL has the entry at index, which clients are about to see.
func (e *environment) assertLogged(index uint64) {
	if last := e.deps.WAL.Durable().LastIndex; index > last {
		panic(fmt.Sprintf("replica: entry %d is applied, but the WAL ends at entry %d", index, last))
	}
}

// send sends messages to other members. All messages except snapshots leave through it.
func (e *environment) send(messages []*raftpb.Message) {
	if len(messages) > 0 {
		e.assertDurable(messages...)
		e.deps.Send(messages)
	}
}
