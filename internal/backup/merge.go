package backup

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"kvd/internal/wal"
)

// merges tracks the recent small log parts, which one large part replaces from time to time: a restore fetches
// each part by itself, and a day has 17,000.
type merges struct {
	task[struct{}]
	loose  logRun // from the first entry of those parts to the last
	number int    // of them
	since  time.Time
}

// add adds a part that was sent.
func (m *merges) add(run logRun) {
	if m.number == 0 {
		m.loose, m.since = logRun{part: run.part, previous: run.previous}, time.Now()
	}
	run.part.First = min(run.part.First, m.loose.part.First)
	m.loose.part, m.loose.term, m.loose.snapshot = run.part, run.term, run.snapshot
	m.loose.bytes += run.bytes
	m.loose.timestamps = append(m.loose.timestamps, run.timestamps...)
	m.number++
}

// merge sends the entries of the small parts again as one, if there are enough. The pruner then removes the small
// ones. A merge may fail, or be skipped on a slow connection, without harm.
func (s *shipper) merge(ctx context.Context) {
	m := &s.merges
	if m.loose.bytes < s.options.PartBytes && time.Since(m.since) < s.options.MergeInterval {
		return
	}
	run, number := m.loose, m.number
	m.loose, m.number = logRun{}, 0
	m.poll()
	if number < s.options.MergeFrom || run.part.First == run.part.Last || s.halvings > 0 || m.running() {
		return
	}
	m.start(ctx, func(ctx context.Context) (done struct{}) {
		if err := s.sendMerged(ctx, run); err != nil && ctx.Err() == nil {
			s.log.Debug("parts of the backup stay as small as they are", "error", err, "parts", number)
		}
		return done
	})
}

func (s *shipper) sendMerged(ctx context.Context, run logRun) (err error) {
	first, last := run.part.First, run.part.Last
	tail := s.member.Log.Tail(first)
	defer func() { err = errors.Join(err, tail.Close()) }()
	all, err := tail.Next(last, run.term, math.MaxInt)
	if err != nil {
		return err
	}
	if len(all) == 0 || all[0].Index != first || all[len(all)-1].Index != last {
		return fmt.Errorf("%w: entries %d to %d", wal.ErrMissing, first, last)
	}
	made, err := s.encodeRun(run, all, newEncoder())
	if err != nil {
		return err
	}
	return s.deliver(ctx, made)
}

// redundant returns, in log order, the log parts whose entries and timestamps are all in an authentic other one.
func (g *Generation) redundant(authentic func(Part) bool) (parts []Part) {
	var widest Part // of the parts that begin no later
	for _, p := range g.Logs {
		covered := p.Last <= widest.Last && !p.Time.After(widest.Time)
		switch {
		case covered && authentic(widest):
			parts = append(parts, p)
		case covered, p.Last >= widest.Last:
			widest = p
		}
	}
	return parts
}
