package maintenance

import (
	"sync/atomic"

	"kvd/internal/health"
	"kvd/internal/state"
)

// minMissingHashes is the number of consecutive compactions without a hash that a member reports. One slow
// compaction costs two hashes, its own and the next one's.
const minMissingHashes = 3

// missingHashes detects that each compaction begins before the previous one has finished. None of them then
// leaves a hash, and the member's data is no longer compared.
//
// It counts at most one compaction per check, so a burst is not reported, such as the compactions that a
// member replays after a restart. Only runCompactions calls observe.
type missingHashes struct {
	hashed     int64 // revision of the newest hash
	compacted  int64 // revision of the newest compaction, which may still get its hash
	missing    int   // earlier compactions since the newest hash
	isReported atomic.Bool
}

// observe reports whether the symptom has just appeared.
func (m *missingHashes) observe(v *state.View) (appeared bool) {
	var hashed int64
	if hashes := v.Keys.CompactionHashes(); len(hashes) > 0 {
		hashed = hashes[0].Revision
	}
	compacted := v.Keys.Compacted()
	switch {
	case hashed != m.hashed:
		m.missing = 0
	case compacted > m.compacted && m.compacted > hashed:
		m.missing++
	}
	m.hashed = hashed
	m.compacted = compacted
	report := m.missing >= minMissingHashes && len(v.Members.Members()) > 1
	return !m.isReported.Swap(report) && report
}

// Problems returns the problems that the background tasks have found. It is safe for concurrent use.
func (m *Manager) Problems() (all health.Problems) {
	if m.Undersized() {
		all = append(all, health.New(health.Undersized))
	}
	if m.checks.missing.isReported.Load() {
		all = append(all, health.New(health.HashesMissing))
	}
	return all
}
