// Package autopilot replaces a dead voter with a spare, and moves leadership to the voter with the
// highest priority.
//
// A replacer and a balancer make the decisions. They have no I/O, no goroutine and no clock. Pilot
// collects their observations in a running member and carries out their decisions. DESIGN.md has
// the safety argument.
package autopilot

import (
	"slices"
	"strings"
	"time"

	"kvd/internal/member"
)

// defaultPriority is the default of leader-priority. It is also the priority of a member that runs
// etcd or an older kvd.
const defaultPriority = 1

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

// observation is what one member knows about its cluster at one time.
type observation struct {
	Now          time.Time // from a monotonic clock
	Self, Leader member.ID // Leader is 0 if there is none
	Term         uint64
	// Members lists all members, including Self. Before a leader reads Members and Intent, it must
	// have applied an entry of its own term and the entries that its earlier decisions produced.
	Members []observedMember
	// Intent is the replicated record of a replacement in progress, or 0 if there is none.
	Intent      Intent
	RestartLock bool // a member holds the restart lock
	Alarm       bool // an alarm is active
	// Pinned is the member that move-leader has chosen within timers.Pin, or 0.
	Pinned member.ID
}

// observedMember is the observed state of one member.
type observedMember struct {
	ID      member.ID
	Name    string
	Learner bool

	// The following fields hold what the member last reported, even if it is down now.
	Legacy    bool // it runs etcd or kvd 1.9 or earlier, and reports none of the following three
	Autopilot bool
	Spare     bool // it waits for autopilot to promote it; ignored for a voter
	Priority  uint // defaultPriority if unknown

	// The following fields describe this observation only.
	Responded  bool // it responded to the observer, or is the observer
	Ready      bool // it completed a linearizable read, can write, and is not about to stop
	Impaired   bool // it has recently resigned or had a slow disk
	Undersized bool // it is a learner whose quotas are too small for the data, and is not a spare
	// Connected lists the members to which it is connected. NoConnections is set if it responded
	// without that list, as etcd does.
	Connected     []member.ID
	NoConnections bool
}

// action is what a decision asks the member to do.
type action uint8

// The actions. The caller must propose actionRecord, actionRemove, actionPromote and actionClear only
// while it is the leader in the observed term and the voters are the observed ones.
const (
	actionNone     action = iota // there is nothing to do
	actionWait                   // there is work to do, which will proceed without an operator
	actionBlocked                // there is work to do, which needs an operator
	actionRecord                 // replicate decision.Intent
	actionRemove                 // remove the voter decision.Member
	actionPromote                // promote the learner decision.Member
	actionClear                  // delete the replicated intent
	actionTransfer               // transfer leadership to decision.Member; a follower asks its leader for that
)

// decision is the next step of a mechanism.
type decision struct {
	Action action
	Member member.ID
	Intent Intent
	// Reason is the obstacle for actionWait and actionBlocked. For actionRemove, actionPromote and
	// actionTransfer, it is the report to post when the action has succeeded.
	Reason string
}

func (o *observation) member(id member.ID) observedMember {
	if at := slices.IndexFunc(o.Members, func(m observedMember) bool { return m.ID == id }); at >= 0 {
		return o.Members[at]
	}
	return observedMember{ID: id, Name: id.String()}
}

func (o *observation) voters() []observedMember {
	return filter(o.Members, func(m observedMember) bool { return !m.Learner })
}

// alive reports whether a member has responded, or any member is connected to it.
func (o *observation) alive(m observedMember) bool {
	return m.Responded || slices.ContainsFunc(o.Members, func(other observedMember) bool { return slices.Contains(other.Connected, m.ID) })
}

func filter(members []observedMember, keep func(observedMember) bool) []observedMember {
	return slices.DeleteFunc(slices.Clone(members), func(m observedMember) bool { return !keep(m) })
}

func ids(members []observedMember) (all []member.ID) {
	for _, m := range members {
		all = append(all, m.ID)
	}
	return all
}

func names(members []observedMember) string {
	all := make([]string, len(members))
	for i, m := range members {
		all[i] = m.Name
	}
	return strings.Join(all, ", ")
}

// streaks records, for each member, the time since which a condition has held without interruption.
type streaks map[member.ID]time.Time

// update returns the streaks after an observation.
func (s streaks) update(o *observation, holds func(observedMember) bool) streaks {
	next := streaks{}
	for _, m := range filter(o.Members, holds) {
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
