package mvcc

import "kvd/internal/storage/store"

// StoredRevision returns the revision that a keyspace loaded from r would have, without loading it.
// It also checks the compaction revisions, because a compaction may have removed the newest row.
func StoredRevision(r store.Reader) int64 {
	rev := max(LastRevision(r), 1)
	for _, name := range []string{finishedCompact, scheduledCompact} {
		if at, _, err := ParseRowKey(r.Value(store.Meta, []byte(name))); err == nil {
			rev = max(rev, at.Main)
		}
	}
	return rev
}
