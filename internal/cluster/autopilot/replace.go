package autopilot

import (
	"fmt"
	"slices"
	"time"

	"kvd/internal/cluster/replace"
	"kvd/internal/cluster/survey"
	"kvd/internal/health"
	"kvd/internal/state/member"
)

// replacer decides when a spare is to take the place of a voter, and which. Package replace decides
// whether that is safe. Every member with autopilot enabled passes its observations to its own
// replacer, but only the leader is told to act. The zero value with Timers set is ready for use. A
// replacer is not safe for concurrent use.
type replacer struct {
	Timers timers

	term          uint64 // of the last observation; the streaks begin anew in each term
	silent, ready streaks
	record        survey.Record // of the last observation
	openSince     time.Time     // since when the present vacancy has been open
	spares        []member.ID   // of the last observation
	replacedAt    time.Time     // when a spare was last seen to become a voter
}

// decide returns the next steps.
func (r *replacer) decide(o observation) decision {
	voters := o.Members.Voters()
	spares := o.Members.Where(survey.Member.IsSpare)
	if voters.Any(func(m survey.Member) bool { return slices.Contains(r.spares, m.ID) }) {
		r.replacedAt = o.Now
	}
	r.spares = spares.IDs()
	if o.Term != r.term || o.Leader != o.Self {
		r.term = o.Term
		r.silent = nil
		r.ready = nil
		r.openSince = o.Now
	}
	vacancy := o.Vacancy()
	down := voters.Where(survey.Member.IsDown)
	if o.Leader != o.Self {
		isOwed := vacancy.Phase == survey.Open && vacancy.ForSpare
		if len(spares) == 0 || len(down) == 0 && !isOwed {
			return decision{}
		}
		return passiveLeader(&o)
	}
	r.track(&o, vacancy)
	var d decision
	if vacancy.Phase == survey.Open {
		d = r.fill(&o, vacancy)
	}
	if d.Steps == nil && len(down) > 0 { // A vacancy that cannot be filled must not leave the other voters unprotected.
		d = r.begin(&o, slices.MinFunc(down, func(a, b survey.Member) int { return r.silent[a.ID].Compare(r.silent[b.ID]) }))
	}
	return d
}

// track updates the times since which the conditions for a replacement have held.
func (r *replacer) track(o *observation, vacancy survey.Vacancy) {
	// A member counts as silent only if all living voters have responded. One that did not respond may
	// still be in contact with the members that appear to be down.
	living := o.Members.Voters().Where(func(m survey.Member) bool { return !m.IsDown() })
	isWitnessed := !living.Any(survey.Member.IsUnknown)
	r.silent = r.silent.update(o, func(m survey.Member) bool { return m.IsDown() && isWitnessed })
	r.ready = r.ready.update(o, func(m survey.Member) bool {
		return m.IsSpare() && m.Ready && !living.Any(func(voter survey.Member) bool { return !survey.Linked(m, voter) })
	})
	if vacancy.Phase != survey.Open || o.Record != r.record {
		r.record = o.Record
		r.openSince = o.Now
	}
}

// passiveLeader is a follower's decision while a voter is missing and there are spares. It reports a
// leader that will not use them, because it does not run autopilot.
func passiveLeader(o *observation) decision {
	leader := o.leader()
	if !leader.IsUp() || leader.RunsAutopilot() {
		return decision{}
	}
	cause := "has autopilot disabled"
	volunteer := "ID"
	if leader.IsLegacy() {
		cause = "runs etcd"
	}
	if able := o.Members.Voters().Where(survey.Member.RunsAutopilot).Where(survey.Member.IsReady); len(able) > 0 {
		volunteer = o.Members.Where(survey.Member.IsUp).Successor(able).ID.String()
	}
	return holdf(health.Blocked, `a voter is missing, but the leader %s %s; run "kvctl move-leader %s"`, leader.Label(), cause, volunteer)
}

// begin decides whether to replace a voter that is down.
func (r *replacer) begin(o *observation, dead survey.Member) decision {
	hold := func(state health.State, format string, args ...any) decision {
		return holdf(state, "%s is down; %s", dead.Label(), fmt.Sprintf(format, args...))
	}
	voters := o.Members.Voters()
	spares := sparesFor(o, dead.IsTieBreaker())
	opaque := voters.Where(func(m survey.Member) bool { return m.Ready && !m.ReportsConnections() })
	isDead := r.silent.lasted(dead.ID, o.Now, r.Timers.DeadAfter)
	switch {
	case voters.Any(survey.Member.IsUnknown):
		return hold(health.Waiting, "waiting for %s to confirm that", voters.Where(survey.Member.IsUnknown).Labels())
	case !isDead && len(spares) == 0:
		return hold(health.Waiting, "there is no spare to replace it after %s", r.Timers.DeadAfter)
	case !isDead:
		return hold(health.Waiting, "a spare replaces it after %s", r.Timers.DeadAfter)
	case len(spares) == 0:
		return hold(health.Blocked, "there is no spare to replace it; %s", spareRemedy(o, dead.IsTieBreaker()))
	case len(opaque) > 0:
		return hold(health.Blocked, "%s cannot confirm that, because it runs etcd; "+
			"migrate it to kvd, or replace %s manually", opaque.Labels(), dead.Label())
	case !dead.RoleKnown && dead.HasRun():
		return hold(health.Blocked, "it has never reported its role to the leader, so it may be a tie-breaker; replace it manually")
	}
	spare, isReady := r.bestSpare(o, spares, r.Timers.SpareReady)
	steps, obstacle := replace.Plan(o.Cluster, replace.Request{Old: dead.ID, Spare: spare.ID, Automatic: true})
	switch {
	case obstacle != nil:
		return hold(obstacle.State(), "%s", obstacle)
	case !isReady:
		return hold(health.Waiting, "waiting for a spare (%s) to be up to date and connected to all voters", spares.Labels())
	case !r.replacedAt.IsZero() && o.Now.Sub(r.replacedAt) < r.Timers.Cooldown:
		return hold(health.Waiting, "another voter was replaced less than %s ago", r.Timers.Cooldown)
	}
	return promotion(steps, spare)
}

// fill decides whether a spare takes the place of a voter that has been removed. A vacancy that is meant
// for a rejoining host goes to a spare after DeadAfter, as it would if that host had stayed down. Nothing
// shows reliably whether a learner makes progress.
func (r *replacer) fill(o *observation, v survey.Vacancy) decision {
	what := "a dead voter was removed"
	request := replace.Request{Automatic: true, Stop: replace.AfterRemoval}
	if !v.ForSpare {
		what = "a voter was removed in order to rejoin, and has not returned"
		learners := o.Members.Where(v.MayAwait)
		isRunning := func(m survey.Member) bool { return !m.IsDown() }
		isDue := o.Now.Sub(r.openSince) >= r.Timers.DeadAfter
		switch {
		case !isDue && learners.Any(isRunning):
			return decision{}
		case !isDue:
			return holdf(health.Waiting, "%s; a spare takes its place after %s", what, r.Timers.DeadAfter)
		case len(learners) > 1:
			return holdf(health.Blocked, "%s; several learners (%s) may be its own; remove those that will not start",
				what, learners.Labels())
		case len(learners) == 0:
		case o.Record == 0 && !learners[0].RoleKnown:
			return holdf(health.Blocked, "%s; its role was not recorded, so it may be a tie-breaker; replace it manually", what)
		default: // If the host's learner stayed, it could return and promote itself beside the spare.
			request.Old = learners[0].ID
		}
	}
	spares := sparesFor(o, v.TieBreaker)
	if len(spares) == 0 {
		return holdf(health.Blocked, "%s, but no spare is running; %s", what, spareRemedy(o, v.TieBreaker))
	}
	spare, isReady := r.bestSpare(o, spares, 0)
	if !isReady {
		return holdf(health.Waiting, "%s; waiting for a spare (%s) to be up to date and connected to all voters", what, spares.Labels())
	}
	request.Spare = spare.ID
	steps, obstacle := replace.Plan(o.Cluster, request)
	if obstacle != nil {
		return holdf(obstacle.State(), "%s; %s", what, obstacle)
	}
	return promotion(steps, spare)
}

func promotion(steps replace.Steps, spare survey.Member) decision {
	return decision{
		Steps: steps, State: health.Acted,
		Text: "promoted the spare " + spare.Label() + " in place of a dead voter; if no spare is left, add one",
	}
}

// sparesFor returns the spares that may replace a voter. A tie-breaker is the only vote at its site, and
// an ordinary spare would move that vote to one of the other sites.
func sparesFor(o *observation, tieBreaker bool) survey.Members {
	return o.Members.Where(func(m survey.Member) bool { return m.IsSpare() && (!tieBreaker || m.IsTieBreaker()) })
}

// bestSpare returns the spare with the highest priority among those that have been ready for d. If none
// has, it returns any spare and false.
func (r *replacer) bestSpare(o *observation, spares survey.Members, d time.Duration) (survey.Member, bool) {
	ready := spares.Where(func(m survey.Member) bool { return r.ready.lasted(m.ID, o.Now, d) })
	if len(ready) == 0 {
		return spares[0], false
	}
	return slices.MaxFunc(ready, byPriority), true
}

// spareRemedy tells the operator how to obtain a spare.
func spareRemedy(o *observation, tieBreaker bool) string {
	undersized := o.Members.Where(func(m survey.Member) bool { return m.Role != nil && m.Role.Undersized })
	switch {
	case tieBreaker:
		return "only a spare with leader-priority = 0 replaces a tie-breaker; add one at the tie-breaker's site"
	case len(undersized) > 0:
		return "the memory limit or a quota of " + undersized.Labels() + " is too small for the data; " +
			"raise it, or remove that learner and add a spare"
	}
	return `add one ("kvd cluster join --spare", or a learner with spare = true)`
}
