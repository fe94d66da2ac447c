package wal

import (
	"fmt"
	"sync"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/invariant"
	"kvd/internal/storage/entries"
)

// memoryLog holds the newest entries and implements raft.Storage. Entries are added only after they
// have been written to disk. Raft retains the slices that Entries returns, so their elements must
// never be modified.
type memoryLog struct {
	mu          sync.Mutex
	compacted   position // the last compacted entry; entries starts after it
	entries     []*raftpb.Entry
	bytes       int // encoded size of entries
	deadEntries int // compacted entries that the backing array still references
	deadBytes   int // encoded size of those entries
	state       State
	conf        *raftpb.ConfState
	snapshot    *raftpb.Snapshot // nil until it is set
}

// maxDeadBytes is the size up to which the memory of compacted entries is no reason to copy the
// array, because freeing so little is not worth the copy. See compact for the other conditions.
const maxDeadBytes = 1 << 20

type position struct{ index, term uint64 }

func (m *memoryLog) lastIndexLocked() uint64 { return m.compacted.index + uint64(len(m.entries)) }

func (m *memoryLog) lastIndex() uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.lastIndexLocked()
}

// Durable is the part of a log's state that survives a crash.
type Durable struct{ Term, Vote, LastIndex uint64 }

// Durable returns the term, the vote and the last entry that are on disk.
func (m *memoryLog) Durable() Durable {
	m.mu.Lock()
	defer m.mu.Unlock()
	return Durable{Term: m.state.Term, Vote: m.state.Vote, LastIndex: m.lastIndexLocked()}
}

// mustFollowLast panics if there is a gap before or between the entries, or if they would replace
// compacted entries.
func (m *memoryLog) mustFollowLast(entries []*raftpb.Entry) {
	m.mu.Lock()
	defer m.mu.Unlock()
	first := entries[0].GetIndex()
	if first <= m.compacted.index || first > m.lastIndexLocked()+1 {
		panic(fmt.Sprintf("wal: cannot append at index %d to a log with entries (%d,%d]", first, m.compacted.index, m.lastIndexLocked()))
	}
	for i, e := range entries {
		if e.GetIndex() != first+uint64(i) {
			panic(fmt.Sprintf("wal: got entry %d, want %d", e.GetIndex(), first+uint64(i)))
		}
	}
}

// append sets the hard state and appends entries. It first removes any existing entries at or after
// the first new index.
func (m *memoryLog) append(state State, entries []*raftpb.Entry) {
	m.mu.Lock()
	defer m.mu.Unlock()
	commit := max(m.state.Commit, state.Commit)
	m.state = state
	m.state.Commit = commit
	if len(entries) == 0 {
		return
	}
	keep := entries[0].GetIndex() - m.compacted.index - 1
	if keep < uint64(len(m.entries)) {
		// Readers may still use the array, so the full slice expression forces append to copy it.
		m.bytes -= entriesSize(m.entries[keep:])
		m.entries = append(m.entries[:keep:keep], entries...)
		m.deadEntries = 0
		m.deadBytes = 0
	} else {
		before := cap(m.entries)
		m.entries = append(m.entries, entries...)
		if cap(m.entries) > before {
			m.deadEntries = 0
			m.deadBytes = 0 // append allocated a new array
		}
	}
	m.bytes += entriesSize(entries)
	m.checkLocked()
}

func entriesSize(all []*raftpb.Entry) (bytes int) {
	for _, e := range all {
		bytes += entries.Size(e)
	}
	return bytes
}

// resetTo removes all entries. The next entry will follow the given position.
func (m *memoryLog) resetTo(at position, state State, snapshot *raftpb.Snapshot) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.compacted = at
	m.entries = nil
	m.deadEntries = 0
	m.deadBytes = 0
	m.bytes = 0
	m.state = state
	m.snapshot = snapshot
}

func (m *memoryLog) compact(index uint64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if index <= m.compacted.index {
		return nil
	}
	if index > m.lastIndexLocked() {
		return fmt.Errorf("compact Raft log to index %d: the last index is %d", index, m.lastIndexLocked())
	}
	n := int(index - m.compacted.index)
	m.compacted = position{index, m.entries[n-1].GetTerm()}
	removed := entriesSize(m.entries[:n])
	m.bytes -= removed
	m.entries = m.entries[n:]
	m.deadEntries += n
	m.deadBytes += removed
	if m.deadEntries > len(m.entries) || m.deadBytes > max(maxDeadBytes, m.bytes/8) {
		// Copying the array frees the compacted entries. The copy is deferred until they make up
		// half of the array or use a lot of memory, which keeps frequent small compactions cheap.
		m.entries = append(make([]*raftpb.Entry, 0, len(m.entries)), m.entries...)
		m.deadEntries = 0
		m.deadBytes = 0
	}
	m.state.Commit = max(m.state.Commit, index) // only applied entries are compacted
	m.checkLocked()
	return nil
}

// MemoryBytes returns the size of the entries that are in memory.
func (m *memoryLog) MemoryBytes() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.bytes
}

// CompactionIndex returns the index up to which the log must be compacted so that the remaining
// entries use at most maxBytes. The result is at most limit. It is 0 if nothing needs to be
// compacted.
func (m *memoryLog) CompactionIndex(maxBytes int, limit uint64) uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.bytes <= maxBytes {
		return 0
	}
	rest := m.bytes
	n := 0
	for ; rest > maxBytes && m.compacted.index+uint64(n) < limit; n++ {
		rest -= entries.Size(m.entries[n])
	}
	return m.compacted.index + uint64(n)
}

func (m *memoryLog) checkLocked() {
	if !invariant.On {
		return
	}
	invariant.Check(len(m.entries) > 1000 || m.bytes == entriesSize(m.entries),
		"the in-memory log accounts for %d bytes but holds %d", m.bytes, entriesSize(m.entries))
	for i := max(0, len(m.entries)-64); i < len(m.entries); i++ {
		at := m.compacted.index + uint64(i) + 1
		invariant.Check(m.entries[i].GetIndex() == at, "got entry %d, want %d", m.entries[i].GetIndex(), at)
	}
}

// InitialState implements raft.Storage. The hard state is nil in a new log. The ConfState is the
// one that was passed to SetConfState.
func (m *memoryLog) InitialState() (*raftpb.HardState, *raftpb.ConfState, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.state.message(), raftpb.EnsureConfState(m.conf), nil
}

// Entries implements raft.Storage. It returns the entries from lo to hi-1, or as many of them
// as fit into size bytes, but at least one.
func (m *memoryLog) Entries(lo, hi, size uint64) ([]*raftpb.Entry, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if lo <= m.compacted.index {
		return nil, raft.ErrCompacted
	}
	if hi > m.lastIndexLocked()+1 || lo >= hi {
		return nil, raft.ErrUnavailable
	}
	part := m.entries[lo-m.compacted.index-1 : hi-m.compacted.index-1]
	n := 1
	bytes := uint64(entries.Size(part[0]))
	for ; n < len(part); n++ {
		bytes += uint64(entries.Size(part[n]))
		if bytes > size {
			break
		}
	}
	return part[:n:n], nil
}

// Term implements raft.Storage. It also knows the term of the last compacted entry.
func (m *memoryLog) Term(index uint64) (uint64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case index < m.compacted.index:
		return 0, raft.ErrCompacted
	case index == m.compacted.index:
		return m.compacted.term, nil
	case index > m.lastIndexLocked():
		return 0, raft.ErrUnavailable
	}
	return m.entries[index-m.compacted.index-1].GetTerm(), nil
}

// LastIndex implements raft.Storage.
func (m *memoryLog) LastIndex() (uint64, error) { return m.lastIndex(), nil }

// FirstIndex implements raft.Storage.
func (m *memoryLog) FirstIndex() (uint64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.compacted.index + 1, nil
}

// Snapshot implements raft.Storage. It returns the snapshot that was passed to SetMemorySnapshot,
// or raft.ErrSnapshotTemporarilyUnavailable if there is none.
func (m *memoryLog) Snapshot() (*raftpb.Snapshot, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if raft.IsEmptySnap(m.snapshot) {
		return nil, raft.ErrSnapshotTemporarilyUnavailable
	}
	return proto.Clone(m.snapshot).(*raftpb.Snapshot), nil
}

// SetMemorySnapshot sets the snapshot that Raft offers to a follower that lags too far. The
// snapshot is not written to disk. The caller must not modify s afterward.
func (m *memoryLog) SetMemorySnapshot(s *raftpb.Snapshot) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.snapshot = s
}

// SetConfState sets the membership that InitialState returns. The caller supplies it because the
// database, not the WAL, stores the membership. SetConfState must be called before Raft starts.
func (m *memoryLog) SetConfState(conf *raftpb.ConfState) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.conf = proto.Clone(conf).(*raftpb.ConfState)
}
