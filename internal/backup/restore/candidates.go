package restore

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"kvd/internal/backup"
	"kvd/internal/state/mvcc"
)

const (
	// groupGap is the longest pause within a group of related deletions, such as those of a script
	// that deletes keys one by one.
	groupGap = time.Minute
	// massKeys is the minimum number of keys in a mass deletion.
	massKeys = 10
	// burstPause is the longest pause within a mass deletion.
	burstPause = 2500 * time.Millisecond
	// contextWindow is the time examined before and after a mass deletion. Together, these two
	// windows must contain fewer deletions than the mass deletion itself.
	contextWindow = 10 * time.Second
	// outlierFactor is a size ratio. A burst or step counts as ordinary if another one is this many
	// times as large.
	outlierFactor = 10
)

// step holds the deletions of one second, or those of a single revision that deletes at least
// massKeys keys. In a search for changes rather than deletions, a step holds overwrites instead. In
// a search for a single key, each deletion is a step.
type step struct {
	Match
	atomic bool // the step is one revision with at least massKeys keys
}

// changes collects the matches of a search.
type changes struct {
	wanted     Change
	generation string
	latest     Match
	steps      []step // of deletions, or of the overwrites under a prefix
	recent     recentKeys
}

// observe records the matching events of one entry.
func (c *changes) observe(index uint64, at time.Time, events []*mvcc.Event) {
	var all Match
	var next step
	count := func(m *Match, e *mvcc.Event) {
		if m.Changes == 0 {
			*m = Match{
				Before: backup.PointInTime{Generation: c.generation, Index: index - 1}, Revision: e.Revision().Main,
				First: at, Last: at, Key: e.Key(),
			}
		}
		m.Changes++
		m.lastRevision = e.Revision().Main
	}
	for _, event := range events {
		for e := range event.Within(mvcc.AllKeys()) {
			if !c.wanted.matches(e) {
				continue
			}
			count(&all, e)
			if c.wanted.Deleted || c.wanted.Prefix && c.recent.countsTowardBurst(e, at) {
				count(&next.Match, e)
			}
		}
	}
	if all.Changes > 0 {
		c.latest = all
	}
	next.atomic = next.Changes >= massKeys
	last := len(c.steps) - 1
	switch {
	case next.Changes == 0:
	case c.wanted.Prefix && last >= 0 && sharesStep(c.steps[last], next):
		c.steps[last].add(next.Match)
	default:
		c.steps = append(c.steps, next)
	}
}

// sharesStep reports whether later changes belong to an earlier step.
func sharesStep(earlier, later step) bool {
	return !earlier.atomic && !later.atomic && later.Last.Unix() == earlier.Last.Unix()
}

// add extends the match with later changes.
func (m *Match) add(later Match) {
	m.Last = later.Last
	m.lastRevision = later.lastRevision
	m.Changes += later.Changes
}

// gapBetween returns the time between two steps. The result is positive even if the clock was set
// back.
func gapBetween(earlier, later Match) time.Duration { return later.First.Sub(earlier.Last).Abs() }

// deletionsOfKey returns each deletion of a single key as a candidate, and chooses the newest. The
// deletions are not grouped, because the key was written again between them, so each one deleted a
// separate value.
func deletionsOfKey(steps []step) (found Candidates) {
	for _, s := range slices.Backward(steps) {
		found.All = append(found.All, s.Match)
	}
	return found
}

// candidatesOf groups the deletions under a prefix and chooses the most likely group. There must be at least one step.
// searched is the length of the period that was searched.
func candidatesOf(steps []step, searched time.Duration) Candidates {
	bursts := massDeletions(steps, searched)
	// Consecutive mass deletions form one group, and so do consecutive ordinary deletions.
	var all []Match
	lastMass, lastOrdinary := -1, -1
	for i := 0; i < len(steps); i++ {
		next := steps[i].Match
		last := &lastOrdinary
		if len(bursts) > 0 && bursts[0].from == i {
			next = sumOf(steps[i:bursts[0].to])
			last = &lastMass
			lastOrdinary = -1
			next.Mass = true
			i = bursts[0].to - 1
			bursts = bursts[1:]
		}
		if *last >= 0 && gapBetween(all[*last], next) <= groupGap {
			all[*last].add(next)
			continue
		}
		*last = len(all)
		all = append(all, next)
	}
	slices.Reverse(all)
	return Candidates{All: all, Chosen: max(0, slices.IndexFunc(all, func(f Match) bool { return f.Mass }))}
}

func sumOf(steps []step) Match {
	sum := steps[0].Match
	for _, s := range steps[1:] {
		sum.add(s.Match)
	}
	return sum
}

// burst is the range steps[from:to] and the number of keys deleted in it.
type burst struct{ from, to, keys int }

// massDeletions returns, in order, the bursts that stand out from both the usual deletion rate and
// the surrounding deletions. It omits bursts that are far smaller than the largest.
func massDeletions(steps []step, searched time.Duration) (all []burst) {
	usual := usualRate(steps, searched)
	// three standard deviations above the usual rate
	heavy := func(s step) bool { return s.atomic || float64(s.Changes) > usual+3*math.Sqrt(usual) }
	largest := 0
	for from, done := 0, 0; from < len(steps); from++ {
		if !heavy(steps[from]) {
			continue
		}
		last := from
		for i := from + 1; i < len(steps) && gapBetween(steps[last].Match, steps[i].Match) <= burstPause; i++ {
			if heavy(steps[i]) {
				last = i
			}
		}
		if b := burstOf(steps, done, from, last+1); b.keys >= massKeys && b.keys > deletedAround(steps, b) {
			all = append(all, b)
			largest = max(largest, b.keys)
			done = b.to
		}
		from = last
	}
	return slices.DeleteFunc(all, func(b burst) bool { return b.keys*outlierFactor < largest })
}

// usualRate returns the lower quartile of the number of deletions per second.
func usualRate(steps []step, searched time.Duration) float64 {
	var counts []int
	for _, s := range steps {
		if !s.atomic {
			counts = append(counts, s.Changes)
		}
	}
	slices.Sort(counts)
	seconds := max(int(searched.Abs().Seconds())+1, len(counts))
	if at := seconds/4 - (seconds - len(counts)); at >= 0 {
		return float64(counts[at])
	}
	return 0
}

// burstOf returns the burst for steps[from:to], a run of unusually many deletions. It moves the
// start to where the deletions really began, but never before steps[earliest].
func burstOf(steps []step, earliest, from, to int) burst {
	peak := slices.MaxFunc(steps[from:to], func(a, b step) int { return cmp.Compare(a.Changes, b.Changes) })
	for steps[from].Changes*outlierFactor <= peak.Changes {
		from++
	}
	// Include the preceding step. A client that deletes keys one by one usually starts in the
	// middle of a second, so its first second has too few deletions to stand out.
	if from > earliest && !steps[from].atomic && gapBetween(steps[from-1].Match, steps[from].Match) <= burstPause {
		from--
	}
	return burst{from, to, sumOf(steps[from:to]).Changes}
}

// deletedAround counts the ordinary deletions within contextWindow of a burst.
func deletedAround(steps []step, b burst) (keys int) {
	count := func(s step) {
		if !s.atomic {
			keys += s.Changes
		}
	}
	for i := b.from - 1; i >= 0 && gapBetween(steps[i].Match, steps[b.from].Match) <= contextWindow; i-- {
		count(steps[i])
	}
	for i := b.to; i < len(steps) && gapBetween(steps[b.to-1].Match, steps[i].Match) <= contextWindow; i++ {
		count(steps[i])
	}
	return keys
}

// recentKeys remembers when each key was last overwritten. It needs only the keys that were
// overwritten within the last burstPause.
type recentKeys struct {
	at     map[string]time.Time
	pruned time.Time
}

// countsTowardBurst records an event, and reports whether it can be part of a burst of overwrites.
// Two kinds of event do not count: the creation of a key, and a write to a key that changes
// constantly, such as a heartbeat.
func (r *recentKeys) countsTowardBurst(e *mvcc.Event, now time.Time) bool {
	if e.Created() {
		return false
	}
	if r.at == nil {
		r.at = map[string]time.Time{}
	}
	if now.Sub(r.pruned).Abs() > burstPause {
		maps.DeleteFunc(r.at, func(_ string, at time.Time) bool { return now.Sub(at).Abs() > burstPause })
		r.pruned = now
	}
	last, seen := r.at[e.Key()]
	r.at[e.Key()] = now
	return !seen || now.Sub(last).Abs() > burstPause
}

// changeCandidates returns the latest change and the bursts of overwrites in steps. It chooses the
// newest burst, or the latest change if there is none. Unlike mass deletions, consecutive bursts
// stay separate, because a job may rewrite the same keys every minute.
func changeCandidates(latest Match, steps []step, searched time.Duration) (found Candidates) {
	for _, b := range slices.Backward(massDeletions(steps, searched)) {
		sum := sumOf(steps[b.from:b.to])
		sum.Mass = true
		found.All = append(found.All, sum)
	}
	if len(found.All) == 0 || latest.Revision > found.All[0].lastRevision {
		found.Chosen = min(len(found.All), 1)
		found.All = slices.Insert(found.All, 0, latest)
	}
	return found
}
