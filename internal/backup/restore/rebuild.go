package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sort"
	"time"

	"github.com/klauspost/compress/zstd"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// Rebuilt describes a restored database.
type Rebuilt struct {
	At       backup.PointInTime // generation and index, so that other members can restore the same state
	Revision int64
}

// Rebuild restores the plan's database to path, which must not exist. After an error, the caller
// must remove the file.
func (p *Plan) Rebuild(ctx context.Context, path string, progress Progress) (rebuilt Rebuilt, err error) {
	created := false
	create := func() (*os.File, error) {
		if created { // The file holds a damaged snapshot.
			if err := os.Remove(path); err != nil {
				return nil, err
			}
		}
		file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
		created = err == nil
		return file, err
	}
	r, err := p.load(ctx, destination{filepath.Dir(path), create}, progress)
	if err != nil {
		return rebuilt, err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	return p.advance(ctx, r, p.Snapshot, progress, nil)
}

// observer receives an entry that has changed keys, and its events. It must not retain the entry.
type observer func(in state.Entry, at period, events []*mvcc.Event)

// period is when an entry was applied. since is zero if until is as precise as timestamps can be.
type period struct{ since, until time.Time }

// timestampsBefore returns the number of a segment's timestamps that precede the entry at index.
func timestampsBefore(h *backup.Header, index uint64) int {
	return sort.Search(len(h.Timestamps), func(i int) bool { return h.Timestamps[i].Index >= index })
}

// periodOf returns when an entry of the segment in progress was applied.
func (r *replay) periodOf(index uint64, segment backup.Object, h *backup.Header) period {
	at := period{r.stamped, segment.Time}
	i := timestampsBefore(h, index)
	if i > 0 {
		at.since = h.Timestamps[i-1].Time
	}
	if i < len(h.Timestamps) {
		next := h.Timestamps[i]
		at.until = next.Time
		if next.Since.IsZero() && !r.recorded { // A Recorder may receive an event long after it happened.
			return period{until: next.Time}
		}
		if next.Since.After(at.since) {
			at.since = next.Since
		}
	}
	at.since = earlierOf(at.since, at.until)
	return at
}

func earlierOf(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}

// destination is where a snapshot is downloaded to.
type destination struct {
	dir    string
	create func() (*os.File, error) // returns an empty file in dir, open for reading and writing
}

// load downloads the snapshot and opens it.
func (p *Plan) load(ctx context.Context, to destination, progress Progress) (*replay, error) {
	file, settings, err := p.fetchAny(ctx, to, progress)
	if err != nil {
		return nil, err
	}
	db, err := store.OpenFile(file, store.Options{NoSync: true, DropCacheBytes: mappedBytes})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", p.Snapshot, err)
	}
	r, err := newReplay(db, settings)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", p.Snapshot, errors.Join(err, db.Close()))
	}
	if begun, _ := r.machine.Applied(); begun != p.Snapshot.Last {
		damage := &backup.DamagedError{Object: p.Snapshot, Reason: fmt.Sprintf("it contains the database as of entry %d", begun)}
		return nil, errors.Join(damage, r.close())
	}
	r.stamped = p.Snapshot.Time
	return r, nil
}

// advance applies the plan's segments to a database and commits the result. The parameter from is
// the last object that the database already includes.
func (p *Plan) advance(
	ctx context.Context, r *replay, from backup.Object, progress Progress, observe observer,
) (rebuilt Rebuilt, err error) {
	if err := p.applySegments(ctx, r, from, progress, observe); err != nil {
		return rebuilt, err
	}
	if err := errors.Join(r.beginCommit(), r.endCommit()); err != nil {
		return rebuilt, err
	}
	return p.checkReached(r)
}

// checkReached returns the position of a replay, and an error if that is before the plan's end.
func (p *Plan) checkReached(r *replay) (Rebuilt, error) {
	index, _ := r.machine.Applied()
	rebuilt := Rebuilt{backup.PointInTime{Generation: p.Snapshot.Generation, Index: index}, r.machine.Revision()}
	if p.Revision > rebuilt.Revision || p.Revision == 0 && p.Index != index {
		return rebuilt, fmt.Errorf("%w: the log ends at %s, revision %d", ErrNoPointInTime, rebuilt.At, rebuilt.Revision)
	}
	return rebuilt, nil
}

// applySegments applies the plan's segments. If a segment is damaged or has been removed, it
// substitutes others that have the same entries.
func (p *Plan) applySegments(ctx context.Context, r *replay, before backup.Object, progress Progress, observe observer) error {
	reader, err := backup.NewSegmentReader(p.history.Archive)
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	var next chan backup.DecodedSegment // the next segment, prefetched while the current one is applied
	defer func() {
		stop()
		if next != nil {
			<-next
		}
		reader.Close()
		r.observe = nil
	}()
	var last *raftpb.Entry // last entry of the previous segment; nil for the first
	for i := 0; i < len(p.Segments); i++ {
		object := p.Segments[i]
		progress.report("applying the log", int64(i), int64(len(p.Segments)))
		if next == nil {
			next = reader.Prefetch(ctx, object)
		}
		segment := <-next
		next = nil
		if segment.Err != nil {
			if err := p.replaceSegment(ctx, segment.Err, before, i); err != nil {
				return err
			}
			i--
			continue
		}
		if i+1 < len(p.Segments) {
			next = reader.Prefetch(ctx, p.Segments[i+1])
		}
		err := cmp.Or(ctx.Err(),
			p.history.CheckContinuity(before, last, object, &segment.Header),
			p.history.CheckFork(ctx, before, object, segment))
		if err != nil {
			return err
		}
		if observe != nil {
			r.observe = func(in state.Entry, events []*mvcc.Event) {
				observe(in, r.periodOf(in.Index, object, &segment.Header), events)
			}
		}
		if err := r.apply(segment.Entries, p.Index, p.Revision); err != nil {
			return fmt.Errorf("%s: %w", object, err)
		}
		applied, _ := r.machine.Applied()
		if passed := timestampsBefore(&segment.Header, applied+1); passed > 0 {
			r.stamped = segment.Header.Timestamps[passed-1].Time
		}
		before = object
		last = segment.Entries[len(segment.Entries)-1]
	}
	progress.report("applying the log", int64(len(p.Segments)), int64(len(p.Segments)))
	return nil
}

// fetchAny downloads the plan's snapshot. If the snapshot is damaged or has been removed, it changes
// the plan to use an older snapshot and the segments since.
func (p *Plan) fetchAny(ctx context.Context, to destination, progress Progress) (*os.File, backup.StateOptions, error) {
	for {
		file, settings, err := p.fetch(ctx, to, progress)
		if err == nil {
			return file, settings, nil
		}
		if err := p.replaceSnapshot(ctx, err); err != nil {
			return nil, settings, err
		}
	}
}

// fetch downloads the plan's snapshot. The caller must close the file.
func (p *Plan) fetch(ctx context.Context, to destination, progress Progress) (file *os.File, _ backup.StateOptions, err error) {
	object, err := p.history.Archive.OpenObject(ctx, p.Snapshot)
	if err != nil {
		return nil, backup.StateOptions{}, err
	}
	defer func() {
		err = errors.Join(err, object.Close())
		if err != nil && file != nil {
			err = errors.Join(err, file.Close())
		}
	}()
	if object.Header.StateOptions == nil {
		return nil, backup.StateOptions{}, &backup.DamagedError{Object: p.Snapshot, Reason: "its header lacks the cluster's settings"}
	}
	if err := checkSpace(to.dir, max(object.Header.Bytes, p.Snapshot.Size)); err != nil {
		return nil, backup.StateOptions{}, err
	}
	file, err = to.create()
	if err != nil {
		return nil, backup.StateOptions{}, err
	}
	return file, *object.Header.StateOptions, p.decompress(ctx, file, object, progress)
}

// decompress writes the database in the body of the plan's snapshot to a file.
func (p *Plan) decompress(ctx context.Context, to *os.File, snapshot io.Reader, progress Progress) error {
	report := func(n int64) { progress.report("fetching the snapshot", n, p.Snapshot.Size) }
	from := &backup.CountingReader{Context: ctx, From: snapshot, Report: report}
	body, err := zstd.NewReader(from, zstd.WithDecoderLowmem(true))
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.Copy(to, body)
	var write *os.PathError
	switch {
	case errors.As(err, &write) && write.Path == to.Name():
		return fmt.Errorf("write %s: %w", filepath.Base(to.Name()), err)
	case from.Err != nil:
		return from.Err
	case err != nil:
		return &backup.DamagedError{Object: p.Snapshot, Reason: err.Error()}
	}
	return nil
}
