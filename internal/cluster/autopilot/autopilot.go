// Package autopilot replaces a dead voter with a spare, and moves leadership to the voter with the
// highest priority.
//
// A replacer and a balancer decide when to act. They have no I/O, no goroutine and no clock. Pilot
// takes their surveys in a running member and carries out their decisions. ../DESIGN.md has the
// safety argument.
package autopilot

import (
	"cmp"
	"fmt"
	"time"

	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/state/member"
)

// timers holds the waiting times.
type timers struct {
	DeadAfter   time.Duration // a voter must be silent for this long before it is replaced
	SpareReady  time.Duration // a spare must be ready for this long before a voter is removed
	Cooldown    time.Duration // the minimum time between two replacements
	TargetReady time.Duration // a voter must be ready for this long before it receives leadership
	Recovery    time.Duration // a member is impaired for this long after its disk was slow
	Pin         time.Duration // move-leader overrides the priorities for this long
}

// newTimers derives the waiting times from dead-after. They shrink in proportion if it is below its
// default of ten minutes, and do not grow if it is above.
func newTimers(deadAfter time.Duration) timers {
	base := min(deadAfter, 10*time.Minute)
	return timers{DeadAfter: deadAfter, SpareReady: base / 10, Cooldown: 6 * base, TargetReady: base / 20, Recovery: base / 2, Pin: base}
}

// observation is a survey and the time at which it was taken.
type observation struct {
	survey.Cluster
	Now time.Time // from a monotonic clock
	// Pinned is the member that move-leader has chosen within timers.Pin, or 0.
	Pinned member.ID
}

// leader returns the leader, or a placeholder if there is none.
func (o *observation) leader() survey.Member {
	m, _ := o.Members.Find(o.Leader)
	return m
}

// decision is what a mechanism is to do next. The zero value means that there is nothing to do.
type decision struct {
	// Steps must be executed only while the member is the leader in the observed term, and the voters
	// are the observed ones.
	Steps replace.Steps
	// Transfer is the member that is to become the leader, or 0. A follower asks its leader for that.
	Transfer member.ID
	// State and Text are the notice to post: the obstacle, or the report for when the action has
	// succeeded.
	State health.State
	Text  string
}

func holdf(state health.State, format string, args ...any) decision {
	return decision{State: state, Text: fmt.Sprintf(format, args...)}
}

func byPriority(a, b survey.Member) int { return cmp.Compare(a.Priority(), b.Priority()) }

// streaks records, for each member, the time since which a condition has held without interruption.
type streaks map[member.ID]time.Time

// update returns the streaks after an observation.
func (s streaks) update(o *observation, holds func(survey.Member) bool) streaks {
	next := streaks{}
	for _, m := range o.Members.Where(holds) {
		since, known := s[m.ID]
		if !known {
			since = o.Now
		}
		next[m.ID] = since
	}
	return next
}

// lasted reports whether the condition has held for a member for at least d.
func (s streaks) lasted(id member.ID, now time.Time, d time.Duration) bool {
	since, known := s[id]
	return known && now.Sub(since) >= d
}
