package autopilot

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"slices"
	"time"

	"kvd/internal/member"
)

// Intent is a fingerprint of the voters that remain between the removal of a dead voter and the
// promotion of a spare. The leader replicates it before the removal. If the current voters match
// the intent, autopilot has therefore removed a voter and must still promote a spare. If an
// operator has shrunk the cluster, there is no matching intent, and no spare is promoted.
type Intent uint32

// IntentFor returns the intent for the given remaining voters. It is never 0.
func IntentFor(voters []member.ID) Intent {
	var text []byte
	for _, id := range slices.Sorted(slices.Values(voters)) {
		text = binary.BigEndian.AppendUint64(text, uint64(id))
	}
	return Intent(max(crc32.ChecksumIEEE(text), 1))
}

// spareRemedy tells the operator how to obtain a spare.
func (o *observation) spareRemedy() string {
	if undersized := filter(o.Members, func(m observedMember) bool { return m.Undersized }); len(undersized) > 0 {
		return "the memory limit or a quota of " + names(undersized) + " is too small for the data; raise it, or remove that learner and add a spare"
	}
	return `add one ("kvd cluster join --spare", or a learner with spare = true)`
}

// replacer decides when to replace a dead voter with a spare. A replacement takes four decisions:
// actionRecord, actionRemove, actionPromote and actionClear. Every member with autopilot enabled
// passes its observations to its own replacer, but only the leader is told to act. The zero value
// with Timers set is ready for use. A replacer is not safe for concurrent use.
type replacer struct {
	Timers timers

	term          uint64 // of the last observation; the streaks begin anew in each term
	silent, ready streaks
	spares        []member.ID // of the last observation
	replacedAt    time.Time   // when a spare was last seen to become a voter
}

// decide returns the next step.
func (r *replacer) decide(o observation) decision {
	voters := o.voters()
	spares := filter(o.Members, func(m observedMember) bool { return m.Learner && m.Spare })
	down := filter(voters, func(m observedMember) bool { return !o.alive(m) })
	if slices.ContainsFunc(voters, func(m observedMember) bool { return slices.Contains(r.spares, m.ID) }) {
		r.replacedAt = o.Now
	}
	r.spares = ids(spares)
	if o.Term != r.term || o.Leader != o.Self {
		r.term, r.silent, r.ready = o.Term, nil, nil
	}
	if o.Leader != o.Self {
		return passiveLeader(&o, down, spares)
	}
	living := filter(voters, o.alive)
	// A voter counts as silent only if all living voters have responded. One that did not respond
	// may still be in contact with the voters that appear to be down.
	witnessed := !slices.ContainsFunc(living, func(m observedMember) bool { return !m.Responded })
	r.silent = r.silent.update(&o, func(m observedMember) bool { return !m.Learner && !o.alive(m) && witnessed })
	r.ready = r.ready.update(&o, func(m observedMember) bool {
		return m.Learner && m.Spare && m.Ready && !slices.ContainsFunc(living, func(v observedMember) bool { return !slices.Contains(m.Connected, v.ID) })
	})
	if o.Intent == IntentFor(ids(voters)) {
		return r.finish(&o, spares)
	}
	var d decision
	if len(down) > 0 {
		d = r.begin(&o, down, spares)
	}
	switch {
	case o.Intent != 0 && o.Intent != d.Intent: // The replacement is complete, or was abandoned.
		return decision{Action: actionClear}
	case o.Intent == 0 && d.Action == actionRemove:
		return decision{Action: actionRecord, Member: d.Member, Intent: d.Intent}
	}
	return d
}

// passiveLeader is a follower's decision. It returns actionBlocked if a voter is missing and there are
// spares, but the leader will not use them because it does not run autopilot.
func passiveLeader(o *observation, down, spares []observedMember) decision {
	leader := o.member(o.Leader)
	owed := o.Intent == IntentFor(ids(o.voters()))
	if !leader.Responded || leader.Autopilot || len(spares) == 0 || len(down) == 0 && !owed {
		return decision{}
	}
	cause := "has autopilot disabled"
	if leader.Legacy {
		cause = "runs etcd or an older kvd"
	}
	return decision{Action: actionBlocked, Reason: fmt.Sprintf(`a voter is missing, but the leader %s %s; run "kvctl move-leader %s"`, leader.Name, cause, o.volunteer())}
}

// volunteer returns a voter that would run autopilot as the leader, or a placeholder.
func (o *observation) volunteer() string {
	if able := filter(o.voters(), func(m observedMember) bool { return m.Autopilot && m.Ready }); len(able) > 0 {
		return able[0].ID.String()
	}
	return "ID"
}

// begin decides whether to remove the voter that has been down the longest.
func (r *replacer) begin(o *observation, down, spares []observedMember) decision {
	dead := slices.MinFunc(down, func(a, b observedMember) int { return r.silent[a.ID].Compare(r.silent[b.ID]) })
	hold := func(action action, format string, args ...any) decision {
		return decision{Action: action, Member: dead.ID, Reason: dead.Name + " is down; " + fmt.Sprintf(format, args...)}
	}
	voters := o.voters()
	unheard := filter(voters, func(m observedMember) bool { return o.alive(m) && !m.Responded })
	opaque := filter(voters, func(m observedMember) bool { return m.NoConnections })
	spare, found := r.bestSpare(o, spares, r.Timers.SpareReady)
	switch {
	case len(unheard) > 0:
		return hold(actionWait, "waiting for %s to confirm that", names(unheard))
	case !r.silent.lasted(dead.ID, o.Now, r.Timers.DeadAfter) && len(spares) == 0:
		return hold(actionWait, "there is no spare to replace it after %s", r.Timers.DeadAfter)
	case !r.silent.lasted(dead.ID, o.Now, r.Timers.DeadAfter):
		return hold(actionWait, "a spare replaces it after %s", r.Timers.DeadAfter)
	case len(spares) == 0:
		return hold(actionBlocked, "there is no spare to replace it; %s", o.spareRemedy())
	case len(opaque) > 0:
		return hold(actionBlocked, "%s cannot confirm that, because it runs etcd or an older kvd; upgrade it, or replace %s manually", names(opaque), dead.Name)
	case o.Alarm:
		return hold(actionBlocked, `an alarm prevents its replacement; see "kvctl alarm list"`)
	case len(filter(voters, func(m observedMember) bool { return m.Ready })) <= len(voters)/2:
		return hold(actionWait, "waiting for a quorum of healthy voters before replacing it")
	case !found:
		return hold(actionWait, "waiting for a spare (%s) to be up to date and connected to all voters", names(spares))
	case o.RestartLock:
		return hold(actionWait, "waiting for the restart lock to be released before replacing it")
	case !r.replacedAt.IsZero() && o.Now.Sub(r.replacedAt) < r.Timers.Cooldown:
		return hold(actionWait, "another voter was replaced less than %s ago", r.Timers.Cooldown)
	}
	return decision{
		Action: actionRemove, Member: dead.ID, Intent: IntentFor(ids(filter(voters, func(m observedMember) bool { return m.ID != dead.ID }))),
		Reason: fmt.Sprintf("removed %s, which was down for %s, to replace it with the spare %s", dead.Name, r.Timers.DeadAfter, spare.Name),
	}
}

// finish decides which spare takes the place of a voter that autopilot has removed.
func (r *replacer) finish(o *observation, spares []observedMember) decision {
	spare, found := r.bestSpare(o, spares, 0)
	switch {
	case found:
		return decision{Action: actionPromote, Member: spare.ID, Reason: "promoted the spare " + spare.Name + " in place of a dead voter; if no spare is left, add one"}
	case len(spares) == 0:
		return decision{Action: actionBlocked, Reason: "a dead voter was removed, but no spare is running; " + o.spareRemedy()}
	}
	return decision{Action: actionWait, Reason: fmt.Sprintf("a dead voter was removed; waiting for a spare (%s) to be up to date and connected to all voters", names(spares))}
}

// bestSpare returns the spare with the highest priority among those that have been ready for d.
func (r *replacer) bestSpare(o *observation, spares []observedMember, d time.Duration) (observedMember, bool) {
	ready := filter(spares, func(m observedMember) bool { return r.ready.lasted(m.ID, o.Now, d) })
	if len(ready) == 0 {
		return observedMember{}, false
	}
	return slices.MaxFunc(ready, byPriority), true
}

func byPriority(a, b observedMember) int { return cmp.Compare(a.Priority, b.Priority) }
