package mvcc

import "kvd/internal/store"

// StoredRevision returns the revision that a keyspace has when it is loaded from r, without
// loading it. A compaction may have removed the newest row.
func StoredRevision(r store.Reader) int64 {
	rev := max(LastRevision(r), 1)
	for _, name := range []string{finishedCompact, scheduledCompact} {
		if at, _, err := ParseRowKey(r.Value(store.Meta, []byte(name))); err == nil {
			rev = max(rev, at.Main)
		}
	}
	return rev
}
