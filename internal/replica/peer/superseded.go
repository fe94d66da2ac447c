package peer

import "go.etcd.io/raft/v3/raftpb"

// dropSuperseded removes the messages that a later message in the batch makes redundant.
//
// Under a high write rate, a leader often sends its commit index in an empty MsgApp just before
// more entries, and a follower responds to every MsgApp. While a leader probes a follower's log, it
// repeats the same entries after every heartbeat, which is faster than a slow link can carry them.
// Dropping the redundant ones is safe, because raft tolerates lost messages and the later message
// carries the same information.
func dropSuperseded(batch []*raftpb.Message) []*raftpb.Message {
	var entries, response *raftpb.Message // the next MsgApp and MsgAppResp that will be sent
	kept := len(batch)
	for i := len(batch) - 1; i >= 0; i-- {
		m := batch[i]
		switch m.GetType() {
		case raftpb.MsgApp:
			if coversAppend(entries, m) {
				continue
			}
			entries = m
		case raftpb.MsgAppResp:
			if coversIndex(response, m) {
				continue
			}
			response = m
		}
		kept--
		batch[kept] = m
	}
	clear(batch[:kept])
	return batch[kept:]
}

// coversAppend reports whether later supersedes m, a MsgApp. It must refer to the same previous
// entry, and have at least the same entries and commit index.
func coversAppend(later, m *raftpb.Message) bool {
	return later != nil && later.GetTerm() == m.GetTerm() && later.GetIndex() == m.GetIndex() &&
		later.GetLogTerm() == m.GetLogTerm() && later.GetCommit() >= m.GetCommit() &&
		len(later.GetEntries()) >= len(m.GetEntries())
}

// coversIndex reports whether later supersedes m, a MsgAppResp. Both must be acknowledgments in the
// same term, and later must cover at least the same index.
func coversIndex(later, m *raftpb.Message) bool {
	return later != nil && later.GetTerm() == m.GetTerm() && !later.GetReject() && !m.GetReject() &&
		later.GetIndex() >= m.GetIndex()
}
