package ship

import (
	"context"
	"slices"
	"sort"
	"sync"
	"time"

	"kvd/internal/backup"
	"kvd/internal/base/clock"
	"kvd/internal/replica"
	"kvd/internal/state"
)

const (
	// maxTimeline limits a timeline to about four hours of writes. Older timestamps are
	// downsampled.
	maxTimeline = 1 << 14
	// maxPendingTimestamps limits the timestamps buffered for an unreachable target to a day and a
	// half of writes.
	maxPendingTimestamps = 1 << 17
	// maxSegmentTimestamps limits the timestamps in a segment's header, which readers load in one
	// piece.
	maxSegmentTimestamps = 1 << 12
	// If two timestamps are more than maxTimestampGap apart, the later one records the start of the
	// gap in Since.
	maxTimestampGap = 2 * time.Second
)

// timeline records when this member applied which entry, because the Raft log contains no times.
// Followers keep a timeline too, so that a new leader has the times of the entries that its
// predecessor did not upload. It is safe for concurrent use.
type timeline struct {
	replica *replica.Replica
	every   time.Duration

	mu         sync.Mutex
	timestamps []backup.Timestamp // ordered by index
	recorded   time.Time          // time of the last call to record
	lastLed    time.Time          // time of the last call at which the member had a leader, and so was receiving entries
}

func newTimeline(r *replica.Replica, every time.Duration) *timeline {
	return &timeline{replica: r, every: every, lastLed: time.Unix(0, 0)}
}

// run records timestamps whenever the stream is blocked on its target and cannot record them
// itself. It returns when ctx is canceled.
func (t *timeline) run(ctx context.Context) {
	for range clock.Every(ctx, t.every/2) {
		t.mu.Lock()
		overdue := time.Since(t.recorded) > t.every*5/4
		t.mu.Unlock()
		if overdue {
			t.record()
		}
	}
}

// record adds a timestamp for the last applied entry if that entry is new, and returns the current
// view.
func (t *timeline) record() *state.View {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now()
	led := t.replica.Status().Leader != 0
	view := t.replica.View()
	if n := len(t.timestamps); n == 0 || view.Applied > t.timestamps[n-1].Index {
		if n == maxTimeline {
			t.timestamps = slices.Concat(downsample(t.timestamps[:n/2], n/4), t.timestamps[n/2:])
		}
		m := backup.Timestamp{Time: truncateTime(now), Index: view.Applied, Revision: view.Keys.Revision()}
		since := now.Add(-now.Sub(t.lastLed)) // uses the monotonic clock, so that a wall clock step cannot hide a gap
		t.timestamps = append(t.timestamps, unknownSince(m, truncateTime(since)))
	}
	t.recorded = now
	if led {
		t.lastLed = now
	}
	return view
}

// after returns a copy of the timestamps after index.
func (t *timeline) after(index uint64) []backup.Timestamp {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.timestamps[countUpTo(t.timestamps, index):])
}

// countUpTo returns the number of timestamps at or before index.
func countUpTo(all []backup.Timestamp, index uint64) int {
	return sort.Search(len(all), func(i int) bool { return all[i].Index > index })
}

// unknownSince returns m with its Since field set to the given time. If that time is at most
// maxTimestampGap before m.Time, it clears the field instead.
func unknownSince(m backup.Timestamp, since time.Time) backup.Timestamp {
	m.Since = since
	if m.Time.Sub(since) <= maxTimestampGap {
		m.Since = time.Time{}
	}
	return m
}

// downsample evenly reduces the timestamps to at most limit. It always keeps the last one.
func downsample(all []backup.Timestamp, limit int) []backup.Timestamp {
	if len(all) <= limit {
		return all
	}
	left := make([]backup.Timestamp, 0, limit)
	for i := range limit {
		run := all[i*len(all)/limit : (i+1)*len(all)/limit]
		since := run[0].Since
		if since.IsZero() {
			since = run[0].Time
		}
		left = append(left, unknownSince(run[len(run)-1], since))
	}
	return left
}

// truncateTime converts a time to the precision of object names: UTC, in milliseconds.
func truncateTime(t time.Time) time.Time { return t.UTC().Truncate(time.Millisecond) }
