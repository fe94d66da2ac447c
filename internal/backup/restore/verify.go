package restore

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"kvd/internal/backup"
	"kvd/internal/storage/store"
)

// HashError reports that a backup can be restored, but that its keys differ from the cluster's.
type HashError struct {
	At       backup.PointInTime
	Got, Had backup.KeysHash
}

func (e *HashError) Error() string {
	return fmt.Sprintf("the backup differs from the cluster: with --at %s its keys have the hash %d (revision %d, compacted at %d), "+
		"but the cluster reported %d (revision %d, compacted at %d)",
		e.At, e.Got.Hash, e.Got.Revision, e.Got.Compacted, e.Had.Hash, e.Had.Revision, e.Had.Compacted)
}

// Verified is the result of a verification.
type Verified struct {
	Rebuilt
	backup.KeysHash
	Time time.Time // when the hash was taken
	Rest int       // number of later segments that were read
}

// Verify restores the newest point in time for which the cluster has uploaded a hash, and compares
// the hashes. It also reads the segments after that point. A damaged object is an error even if
// other objects have the same entries, because redundant objects are eventually removed.
//
// Verify builds the database in dir, which the caller must clean up.
func Verify(ctx context.Context, h *backup.History, dir string, progress Progress) (v Verified, err error) {
	hashObject, want, err := h.NewestHash(ctx)
	if err != nil {
		return v, err
	}
	v.Time = hashObject.Time
	plan, err := NewPlan(ctx, h, backup.PointInTime{Generation: hashObject.Generation, Index: hashObject.Last})
	if err != nil {
		return v, err
	}
	path := filepath.Join(dir, "db")
	v.Rebuilt, err = plan.Rebuild(ctx, path, progress)
	if err != nil {
		return v, err
	}
	v.KeysHash, err = hashOfFile(path)
	if err != nil {
		return v, fmt.Errorf("hash the restored database: %w", err)
	}
	if v.KeysHash != want {
		return v, &HashError{v.At, v.KeysHash, want}
	}
	v.Rest, err = readRest(ctx, h, hashObject)
	if err != nil {
		return v, err
	}
	var redundant []error
	for _, damage := range h.Damaged {
		redundant = append(redundant, fmt.Errorf("%w; other objects have the same entries, so remove this one", damage))
	}
	return v, errors.Join(redundant...)
}

// readRest reads the segments after the newest snapshot. It skips those that the test restore has
// already covered, which end no later than the given object. It returns the number of segments
// read.
func readRest(ctx context.Context, h *backup.History, applied backup.Object) (n int, err error) {
	var newest backup.PointInTime // name the generation, so that an overlap is not an error: both generations are intact
	for _, g := range h.Generations {
		if len(g.Snapshots) > 0 {
			newest.Generation = g.Name
			break
		}
	}
	p, err := NewPlan(ctx, h, newest)
	if err != nil {
		return 0, err
	}
	reader, err := backup.NewSegmentReader(h.Archive)
	if err != nil {
		return 0, err
	}
	defer reader.Close()
	before := p.Snapshot
	for i := 0; i < len(p.Segments); i++ {
		if object := p.Segments[i]; object.Generation != applied.Generation || object.Last > applied.Last {
			if _, _, err := reader.Read(ctx, object); err != nil {
				if err := p.replaceSegment(ctx, err, before, i); err != nil {
					return n, err
				}
				i--
				continue
			}
			n++
		}
		before = p.Segments[i]
	}
	return n, nil
}

func hashOfFile(path string) (hash backup.KeysHash, err error) {
	defer store.Catch(&err)
	r, err := openReplay(path, store.Options{NoSync: true}, backup.StateOptions{MinLeaseTTL: 1})
	if err != nil {
		return hash, err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	hash.Hash, hash.Compacted, hash.Revision, err = r.machine.View().Keys.HashKV(0)
	return hash, err
}
