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
	// mostNoted is how many moments a timeline has: four hours of writes, and fewer of those before.
	mostNoted = 1 << 14
	// mostWaiting is how many moments a session keeps while the target is away: a day and a half.
	mostWaiting = 1 << 17
	// mostMoments is how many moments a part may have: its head is read as a whole.
	mostMoments = 1 << 12
	// longestUnnoted is how long entries may go unnoted before a moment has to admit it.
	longestUnnoted = 2 * time.Second
)

// timeline notes when this member applied which entry, for raft's log knows no time. Followers
// keep one, too: the next leader has to send what the last one could not, with its times.
// For any goroutine.
type timeline struct {
	replica *replica.Replica
	every   time.Duration

	mu      sync.Mutex
	moments []Moment  // by index
	looked  time.Time // the last note
	current time.Time // the last note at which the member had a leader, and so heard of new entries
}

func newTimeline(r *replica.Replica, every time.Duration) *timeline {
	return &timeline{replica: r, every: every, current: time.Unix(0, 0)}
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
		overdue := time.Since(t.looked) > t.every*5/4
		t.mu.Unlock()
		if overdue {
			t.note()
		}
	}
}

// note notes which entry is the newest now, and returns the view of it.
func (t *timeline) note() *state.View {
	t.mu.Lock()
	defer t.mu.Unlock()
	now, led, view := time.Now(), t.replica.Status().Leader != 0, t.replica.View()
	if n := len(t.moments); n == 0 || view.Applied > t.moments[n-1].Index {
		if n == mostNoted {
			t.moments = slices.Concat(thin(t.moments[:n/2], n/4), t.moments[n/2:])
		}
		m := Moment{Time: millisecond(now), Index: view.Applied, Revision: view.Keys.Revision()}
		since := now.Add(-now.Sub(t.current)) // by the monotonic clock: a step of the other hides nothing
		t.moments = append(t.moments, m.unknownSince(millisecond(since)))
	}
	if t.looked = now; led {
		t.current = now
	}
	return view
}

// behind returns the moments behind an entry.
func (t *timeline) behind(index uint64) []Moment {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Clone(t.moments[momentsUpTo(t.moments, index):])
}

// momentsUpTo returns how many of the moments are not behind an entry.
func momentsUpTo(all []Moment, index uint64) int {
	return sort.Search(len(all), func(i int) bool { return all[i].Index > index })
}

// unknownSince returns the moment, saying that nothing is known since a time if that is long.
func (m Moment) unknownSince(since time.Time) Moment {
	if m.Since = since; m.Time.Sub(since) <= longestUnnoted {
		m.Since = time.Time{}
	}
	return m
}

// thin leaves out moments in between, if there are more than that. The last one stays.
func thin(all []Moment, most int) []Moment {
	if len(all) <= most {
		return all
	}
	left := make([]Moment, 0, most)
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
