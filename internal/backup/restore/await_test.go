package restore

import (
	"testing"
	"time"

	"kvd/internal/backup"
)

func TestLatestRevisionComesFromTheNewestRestorableGeneration(t *testing.T) {
	endingAt := func(revision int64) backup.Generation {
		return backup.Generation{Snapshots: []backup.Object{{Revision: revision}}}
	}
	withoutSnapshot := backup.Generation{Segments: []backup.Object{{Revision: 9}}}
	h := &backup.History{Generations: []backup.Generation{withoutSnapshot, endingAt(7), endingAt(20)}}
	if got := LatestRevision(h); got != 7 {
		t.Errorf("the backup ends at revision %d, want 7", got)
	}
	if got := LatestRevision(&backup.History{Generations: []backup.Generation{endingAt(0)}}); got != 1 {
		t.Errorf("a backup without keys ends at revision %d, want 1; 0 would skip the search for newer data", got)
	}
	h.Generations[2].Snapshots[0].Time = time.Now()
	if got := LatestRevision(h); got != 20 {
		t.Errorf("with an earlier generation that has continued, the backup ends at revision %d, want 20", got)
	}
	h.Generations[1].Segments = []backup.Object{{Last: 1, Revision: 8, Time: time.Now().Add(time.Second)}}
	if got := LatestRevision(h); got != 20 {
		t.Errorf("while both generations continue, the backup ends at revision %d, want 20", got)
	}
}
