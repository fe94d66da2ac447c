package backup

import (
	"context"
	"slices"
	"sort"
	"sync"
	"time"

	"kvd/internal/replica"
	"kvd/internal/state"
)

const (
	// maxTimeline is how many moments a timeline has: four hours of writes, and fewer of those before.
	maxTimeline = 1 << 14
	// maxPendingTimestamps is how many moments a session keeps while the target is away: a day and a half.
	maxPendingTimestamps = 1 << 17
	// maxPartTimestamps is how many moments a part may have: its head is read as a whole.
	maxPartTimestamps = 1 << 12
	// maxTimestampGap is how long entries may go unnoted before a moment has to admit it.
	maxTimestampGap = 2 * time.Second
)

// timeline notes when this member applied which entry, for raft's log knows no time. Followers
// keep one, too: the next leader has to send what the last one could not, with its times.
// For any goroutine.
type timeline struct {
	replica *replica.Replica
	every   time.Duration

	mu         sync.Mutex
	timestamps []Timestamp // by index
	recorded   time.Time   // the last note
	lastLed    time.Time   // the last note at which the member had a leader, and so heard of new entries
}

func newTimeline(r *replica.Replica, every time.Duration) *timeline {
	return &timeline{replica: r, every: every, lastLed: time.Unix(0, 0)}
}

// run takes notes until ctx ends, whenever the sender does not: it may be waiting for its target.
func (t *timeline) run(ctx context.Context) {
	tick := time.NewTicker(t.every / 2)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		t.mu.Lock()
		overdue := time.Since(t.recorded) > t.every*5/4
		t.mu.Unlock()
		if overdue {
			t.record()
		}
	}
}

// record notes which entry is the newest now, and returns the view of it.
func (t *timeline) record() *state.View {
	t.mu.Lock()
	defer t.mu.Unlock()
	now, led, view := time.Now(), t.replica.Status().Leader != 0, t.replica.View()
	if n := len(t.timestamps); n == 0 || view.Applied > t.timestamps[n-1].Index {
		if n == maxTimeline {
			t.timestamps = slices.Concat(thin(t.timestamps[:n/2], n/4), t.timestamps[n/2:])
		}
		m := Timestamp{Time: millisecond(now), Index: view.Applied, Revision: view.Keys.Revision()}
		since := now.Add(-now.Sub(t.lastLed)) // by the monotonic clock: a step of the other hides nothing
		t.timestamps = append(t.timestamps, m.unknownSince(millisecond(since)))
	}
	if t.recorded = now; led {
		t.lastLed = now
	}
	return view
}

// after returns the moments behind an entry.
func (t *timeline) after(index uint64) []Timestamp {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.timestamps[countUpTo(t.timestamps, index):])
}

// countUpTo returns how many of the moments are not behind an entry.
func countUpTo(all []Timestamp, index uint64) int {
	return sort.Search(len(all), func(i int) bool { return all[i].Index > index })
}

// unknownSince returns the moment, saying that nothing is known since a time if that is long.
func (m Timestamp) unknownSince(since time.Time) Timestamp {
	if m.Since = since; m.Time.Sub(since) <= maxTimestampGap {
		m.Since = time.Time{}
	}
	return m
}

// thin leaves out moments in between, if there are more than that. The last one stays.
func thin(all []Timestamp, most int) []Timestamp {
	if len(all) <= most {
		return all
	}
	left := make([]Timestamp, 0, most)
	for i := range most {
		run := all[i*len(all)/most : (i+1)*len(all)/most]
		since := run[0].Since
		if since.IsZero() {
			since = run[0].Time
		}
		left = append(left, run[len(run)-1].unknownSince(since))
	}
	return left
}

// millisecond returns a time as parts have it.
func millisecond(t time.Time) time.Time { return t.UTC().Truncate(time.Millisecond) }
