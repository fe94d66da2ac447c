package replica

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state/member"
)

const (
	// singleMemberCatchup is how many entries a single-member cluster keeps in memory. A newly added
	// member receives a snapshot anyway.
	singleMemberCatchup = 100
	// singleMemberCatchupBytes limits the size of those entries.
	singleMemberCatchupBytes = 4 << 20
	// minCatchup is how many entries stay in memory regardless of their size, so that a member that
	// is only slightly behind needs no snapshot.
	minCatchup = 16
)

// compactLog drops old entries from the in-memory Raft log. A member that needs them receives a
// snapshot instead.
func (l *loop) compactLog() error {
	const step = 64 // compact at least this many entries at a time, to amortize the cost
	keep := l.r.options.CatchupEntries
	bytes := l.r.options.CatchupBytes
	minKeep := uint64(minCatchup)
	log := l.r.deps.WAL
	if l.core.SingleMember() {
		keep = min(keep, singleMemberCatchup)
		bytes = min(bytes, singleMemberCatchupBytes)
		minKeep = 0
	}
	oldest := l.snapshots.oldest()
	to := min(max(l.core.applied, keep)-keep, oldest)
	minStep := uint64(step)
	maxIndex := min(max(l.core.applied, minKeep)-minKeep, oldest)
	if over := log.CompactionIndex(bytes, maxIndex); over > to {
		to, minStep = over, 1
	}
	if l.compacted == 0 && to < minStep && l.core.applied > 0 && awaitsNewMember(l.r.view.Load().Members) {
		// Drop the first entry so that the new member receives a snapshot. If it replayed the whole
		// log, its own settings would determine the outcome of legacy entries; see state.Options.
		to, minStep = min(1, oldest), 1
	}
	if to < l.compacted+minStep {
		return nil
	}
	l.compacted = to
	// Raft offers this snapshot in place of the dropped entries. It is only a placeholder:
	// flusher.export replaces it with a snapshot that matches the copy of the store that is sent.
	log.SetMemorySnapshot(&raftpb.Snapshot{Metadata: snapshotMetadata(l.r.view.Load())})
	if err := log.Compact(to); err != nil {
		return fmt.Errorf("compact the in-memory Raft log to entry %d: %w", to, err)
	}
	return nil
}

// awaitsNewMember reports whether a member was added and has not started yet.
func awaitsNewMember(v member.View) bool {
	return slices.ContainsFunc(v.Members(), func(m member.Member) bool { return !m.Started() })
}
