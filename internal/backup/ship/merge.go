package ship

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"kvd/internal/backup"
	"kvd/internal/storage/wal"
)

// merger tracks the recently uploaded small segments, which are periodically replaced by one large
// segment. Without merging, a restore would need 17,000 requests for each day of the log.
type merger struct {
	task[struct{}]
	run   entryRun // covers all of the small segments
	count int      // number of small segments
	since time.Time
}

// add records an uploaded segment.
func (m *merger) add(run entryRun) {
	if m.count == 0 {
		m.run = entryRun{object: run.object, previous: run.previous}
		m.since = time.Now()
	}
	run.object.First = min(run.object.First, m.run.object.First)
	m.run.object = run.object
	m.run.term = run.term
	m.run.snapshot = run.snapshot
	m.run.bytes += run.bytes
	m.run.timestamps = append(m.run.timestamps, run.timestamps...)
	m.count++
}

// merge uploads the entries of the small segments again as one segment, if a merge is due. The
// pruner later removes the small segments. Merging is only an optimization, so it may fail, and it
// is skipped on a slow connection.
func (s *shipper) merge(ctx context.Context) {
	m := &s.merges
	if m.run.bytes < s.options.SegmentBytes && time.Since(m.since) < s.options.MergeInterval {
		return
	}
	run, number := m.run, m.count
	m.run = entryRun{}
	m.count = 0
	m.poll()
	if number < s.options.MergeFrom || run.object.First == run.object.Last || s.halvings > 0 || m.running() {
		return
	}
	m.start(ctx, func(ctx context.Context) (done struct{}) {
		if err := s.sendMerged(ctx, run); err != nil && ctx.Err() == nil {
			s.log.Debug("cannot merge small backup segments; keeping them", "error", err, "parts", number)
		}
		return done
	})
}

func (s *shipper) sendMerged(ctx context.Context, run entryRun) (err error) {
	first := run.object.First
	last := run.object.Last
	tail := s.member.Log.Tail(first)
	defer func() { err = errors.Join(err, tail.Close()) }()
	all, err := tail.Next(last, run.term, math.MaxInt)
	if err != nil {
		return err
	}
	if len(all) == 0 || all[0].Index != first || all[len(all)-1].Index != last {
		return fmt.Errorf("%w: entries %d to %d", wal.ErrMissing, first, last)
	}
	segment, err := s.encodeRun(run, all, s.newEncoder())
	if err != nil {
		return err
	}
	return s.deliver(ctx, segment)
}

// redundantSegments returns, in log order, the segments whose entries and timestamps are all contained in
// another authentic segment.
func redundantSegments(g *backup.Generation, authentic func(backup.Object) bool) (redundant []backup.Object) {
	var widest backup.Object // reaches furthest among the segments that start no later than obj
	for _, obj := range g.Segments {
		covered := obj.Last <= widest.Last && !obj.Time.After(widest.Time)
		switch {
		case covered && authentic(widest):
			redundant = append(redundant, obj)
		case covered, obj.Last >= widest.Last:
			widest = obj
		}
	}
	return redundant
}
