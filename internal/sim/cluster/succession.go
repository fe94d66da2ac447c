package cluster

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
)

const (
	// quorumMargin covers the gap that kvd does not count as a loss of quorum, the time that it takes to store a
	// period of quorum, and the inspection interval.
	quorumMargin = 7 * time.Second
	// exitLimit is the time within which an earlier member must exit once it can reach its successor.
	exitLimit = 15 * time.Second
	// requestLifetime is how long a prepared recovery stays valid, according to the manual.
	requestLifetime = 15 * time.Minute
)

// A succession describes how a recovery or a restore has begun a history. It is zero for the first history.
type succession struct {
	survivor *host // on which the command ran
	parent   *history
	beganAt  time.Duration
	servedAt time.Duration // when the survivor first served; zero before
	// usedRevision is the highest revision that the earlier histories had served by then.
	usedRevision int64
	// raisedTo is the revision at which the history begins. It has no event.
	raisedTo        int64
	reusesRevisions bool
	earlier         []*earlierMember // the parent's members at servedAt
}

// An earlierMember is a member of a history that has a successor. If it had quorum only shortly before or after the
// successor began, it is neither stranded nor working, and may exit or stay.
type earlierMember struct {
	*host
	successor *history
	member    member.ID
	// wasStranded means that it had no quorum when the successor began, and wasWorking that it had.
	wasStranded, wasWorking bool
	apartAt                 time.Duration // when it was last unable to meet the survivor
	hasMet, isDismissed     bool
}

// begin makes h the successor of parent.
func (h *history) begin(parent *history, survivor *host) {
	w := h.world
	w.logf(survivor, "begins a new history")
	parent.successor = h
	h.succession = succession{survivor: survivor, parent: parent, beganAt: w.now()}
	for _, other := range w.histories.all {
		// Two successors of one cluster rely on their clocks.
		if other == parent || other.parent == nil || !w.hasClockJumped() {
			h.usedRevision = max(h.usedRevision, other.keys.revision)
		}
	}
}

func (w *world) hasClockJumped() bool { return w.result.Counts[string(plan.ClockJump)] > 0 }

// checkNewRevision checks that a successor does not respond at a revision that an earlier history has used.
func (h *history) checkNewRevision(by *host, revision int64) {
	if h.parent == nil {
		return
	}
	h.world.count(plan.CheckedRevisions)
	if revision <= h.usedRevision && !h.reusesRevisions {
		h.reusesRevisions = true
		h.world.failAndContinuef(plan.RevisionReused, "%v responds at revision %d, but an earlier cluster has served revision %d",
			by, revision, h.usedRevision)
	}
}

// recordEarlierMembers is called whenever a member of h begins to serve.
func (h *history) recordEarlierMembers() {
	if h == nil || h.parent == nil || h.servedAt > 0 {
		return
	}
	w := h.world
	h.servedAt = w.now()
	for _, other := range w.hosts {
		if h.parent.member(other) == nil || other.runsEtcd() {
			continue
		}
		wasDown := !other.service.isRunning() && other.service.ledAt < h.beganAt-2*inspectionInterval
		wasLeaderless := other.status.leader == 0 && other.service.ledAt < h.beganAt-quorumMargin
		h.earlier = append(h.earlier, &earlierMember{
			host: other, successor: h, member: other.id(), wasStranded: wasDown || wasLeaderless, apartAt: w.now(),
		})
	}
}

// earlierMembers returns the earlier members of all successors.
func (w *world) earlierMembers() (all []*earlierMember) {
	for _, h := range w.histories.all {
		all = append(all, h.earlier...)
	}
	return all
}

// remains reports whether the host still has the earlier member.
func (e *earlierMember) remains() bool {
	return e.history() == e.successor.parent && e.id() == e.member
}

// canMeet reports whether nothing outside kvd keeps the member from meeting the survivor. One of them must know the other's address.
func (e *earlierMember) canMeet() bool {
	s := e.successor
	knowsAddress := s.parent.hasAddressOf(s.survivor) || s.parent.hasAddressOf(e.host) && len(s.members) == 1
	isSurvivorUp := s.survivor.history() == s && s.survivor.isServing() && s.survivor.isAvailable()
	canDial := e.dialFailures+s.survivor.dialFailures == 0
	return e.remains() && e.isAvailable() && isSurvivorUp && knowsAddress && canDial && e.world.canCommunicate(e.host, s.survivor)
}

// checkEarlierMembers is called every second. A member that had no quorum must exit when it meets its successor.
func (w *world) checkEarlierMembers() {
	for _, e := range w.earlierMembers() {
		s := e.successor
		if e.remains() && e.service.ledSince < s.beganAt-inspectionInterval && e.service.ledAt > s.servedAt+quorumMargin {
			e.wasWorking = true
		}
		if !e.service.isRunning() || !e.canMeet() {
			e.apartAt = w.now()
			continue
		}
		if e.wasWorking && e.isServing() && e.service.startedAt > s.beganAt && w.now()-e.apartAt > quorumMargin {
			w.count(plan.CheckedWorking)
		}
		if w.now()-e.apartAt < exitLimit {
			continue
		}
		if e.wasStranded && !w.hasClockJumped() {
			w.failAndContinuef(plan.EarlierMemberStays, "%v had no quorum when %v began a successor, and can reach it, but does not exit",
				e.host, s.survivor)
		}
		e.meet()
	}
}

// checkFinalExit is called when a member has exited on its own, and systemd does not restart it.
func (w *world) checkFinalExit(h *host) {
	for _, e := range w.earlierMembers() {
		if e.host != h || !e.remains() {
			continue
		}
		if e.belongsToWorkingCluster() && !w.hasClockJumped() {
			w.failAndContinuef(plan.WorkingClusterStopped, "%v has exited, although its cluster had quorum when %v began a successor",
				h, e.successor.survivor)
		}
		if e.canMeet() && !w.wasCutSince(max(h.service.startedAt, w.now()-requestTimeout)) {
			if e.wasStranded {
				w.count(plan.CheckedExits)
			}
			e.meet()
		}
	}
}

// belongsToWorkingCluster reports whether the member and a quorum had quorum when the successor began, and still have their data.
func (e *earlierMember) belongsToWorkingCluster() bool {
	old := e.successor.parent
	working := filter(e.successor.earlier, func(other *earlierMember) bool {
		return other.wasWorking && other.remains() && slices.Contains(old.intactVoters(), other.host)
	})
	return slices.Contains(working, e) && len(working) >= old.quorum() && old.membersIndex >= old.reconfiguredIndex
}

// mayHaveHadQuorum reports whether a member may have had quorum when the history began.
func (h *history) mayHaveHadQuorum(of *host) bool {
	return slices.ContainsFunc(h.earlier, func(e *earlierMember) bool { return e.host == of && !e.wasStranded })
}

// meet records that the member has met the survivor.
func (e *earlierMember) meet() {
	if !e.hasMet {
		e.hasMet = true
		go e.checkWritesReported()
	}
}

// checkWritesReported checks that the successor is not healthy while the member has an acknowledged write that it lacks.
func (e *earlierMember) checkWritesReported() {
	w, s := e.world, e.successor
	kept := s.survivor.ledgerKeys(true)
	left := filter(missingFrom(kept, s.parent.ledger), func(key string) bool { return slices.Contains(s.parent.durable[key], e.member) })
	if kept == nil || len(left) == 0 {
		return
	}
	isUndecided := func() bool { return e.remains() && !e.isDismissed && s.survivor.history() == s }
	for ; isUndecided(); time.Sleep(verdictInterval) {
		status := w.operator.statusOn(s.survivor)
		if isHealthy(status) && isUndecided() {
			w.failAndContinuef(plan.WritesUnreported, "%v is healthy, although it lacks %s and has met %v, which has it",
				s.survivor, left[0], e.host)
		}
		if e.isReportedIn(status) {
			w.count(plan.CheckedLeftBehind)
		}
	}
}

func (e *earlierMember) isReportedIn(status string) bool {
	return strings.Contains(status, fmt.Sprintf("the former member %s (%s)", e.Name, e.member))
}

// dismiss follows the section "Writes that were left behind" for the hosts that will not rejoin at their address.
func (o *operator) dismiss(kept *history, willNotRejoin func(*earlierMember) bool) {
	isReported := func(e *earlierMember) bool {
		return kept.survivor.history() == kept && e.isReportedIn(o.statusOn(kept.survivor))
	}
	for _, e := range kept.earlier {
		if !willNotRejoin(e) || !isReported(e) {
			continue
		}
		e.isDismissed = true
		result := o.execute(kept.survivor, "", fmt.Sprint("kvctl member remove ", e.member))
		o.count(plan.CheckedDismissals)
		if isReported(e) {
			o.failf(plan.WrongAdvice, "%v still reports the writes of %v after their dismissal: %s", kept.survivor, e.host, result.output)
		}
	}
}

// checkReportsEnded runs when the cluster is whole, so every host has rejoined or is out of use.
func (o *operator) checkReportsEnded(kept *history) {
	o.dismiss(kept, func(e *earlierMember) bool { return !e.isInUse() || !kept.parent.hasAddressOf(e.host) })
	if len(kept.earlier) == 0 || kept.survivor.history() != kept {
		return
	}
	status := o.statusOn(kept.survivor)
	for _, e := range kept.earlier {
		if e.isReportedIn(status) {
			o.failf(plan.WrongAdvice, "%v still reports the writes of %v, which has rejoined", kept.survivor, e.host)
		}
	}
}

// letRecoveryExpire prepares a recovery, and starts the member too late for it.
func (o *operator) letRecoveryExpire(a *action, h *host) {
	old := h.history()
	if !h.IsOn() || !h.service.wanted || old == nil || len(o.histories.all) > 1 {
		return
	}
	a.begin()
	h.service.stop()
	isPrepared := o.execute(h, "", "kvd cluster recover --yes --no-start").ok() && h.hasFile(recoveryRequest) && !h.service.isRunning()
	if isPrepared {
		request, _ := h.Open(recoveryRequest)
		request.Backdate(requestLifetime + time.Minute)
	}
	h.service.start()
	if !isPrepared || !await(commandTimeout, func() bool { return h.IsOn() && !h.hasFile(recoveryRequest) }) {
		return
	}
	o.count(plan.CheckedExpiries)
	if h.history() != old && !o.hasClockJumped() {
		o.failf(plan.ExpiredRecoveryApplied, "%v has begun a successor", h)
	}
}
