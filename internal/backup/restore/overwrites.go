package restore

import (
	"maps"
	"slices"
	"time"

	"kvd/internal/state/mvcc"
)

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
