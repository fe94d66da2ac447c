package doctor

import (
	"cmp"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/state/quorum"
)

// This file turns the problems in the members' reports into findings.

// reportProblems reports the problems whose rows name the check. A row is all that a problem needs. The cases here
// add what depends on the rest of the cluster.
func (e *examination) reportProblems(r *report) {
	for _, m := range e.Members {
		for _, p := range m.Problems() {
			row := e.row(p)
			affected := e.withProblem(p.Code)
			hasOwnCheck := p.Code == health.PeerUnresolved || p.Code == health.VoterMissing
			if row.Check != r.check || hasOwnCheck || row.IsShared && m != affected[0] {
				continue
			}
			if row.IsShared {
				r.add(row.Severity, Names(affected)+": "+p.Text, row.Remedy)
				continue
			}
			e.relate(r.add(row.Severity, m.Label()+": "+p.Text, row.Remedy).about(m), m, p.Code)
		}
	}
}

// relate adapts the finding for a member's problem to the member's role, and records its cause.
func (e *examination) relate(f *Finding, m *Member, code health.Code) {
	switch f.Check {
	case "disks":
		f.dueTo(cause{"disks", m.GetID()})
	case "replication":
		f.dueTo(e.causeOfStall(m, code))
	case "network":
		f.member = 0 // That would mark the member as partitioned.
		f.dueTo(causeOfFailedDials(m))
	}
	loadsFirstSnapshot := m.GetIsLearner() && (code == health.NotReceiving || code == health.NotApplying)
	if loadsFirstSnapshot || code == health.PeerDialsFail && m.cannotResolve() { // checkDNS decides how serious the latter is.
		f.Severity = Warning
	}
	switch {
	case code == health.NotReceiving && !m.isKvd(): // etcd does not report a hung disk, which has the same effect.
		f.Remedy = remedy.New(f.Remedy, then, "Also, ", health.InspectDisk())
	case (code == health.WALOutlier || code == health.WALSlow) && m == e.Leader():
		f.Remedy = remedy.New(f.Remedy, then, "The member is the leader", then, e.adviseMoveLeader())
	}
}

// adviseMoveLeader returns a further step for the remedy of a slow leader. It returns nil unless a voter
// whose WAL is not slow reports connections to all members that are up. It never names a tie-breaker.
func (c *Cluster) adviseMoveLeader() remedy.Remedy {
	candidates := c.filter(func(m *Member) bool {
		// etcd has no leader priority.
		mayBeTieBreaker := m.facts == nil || m.isKvd() && m.facts.Priority == 0
		return m.isWriter() && !m.Problems().Has(health.WALSlow, health.WALOutlier) && !mayBeTieBreaker
	})
	byProgress := func(a, b *Member) int { return cmp.Compare(a.Status.GetRaftIndex(), b.Status.GetRaftIndex()) }
	to, reachesAll := quorum.Successor(candidates, c.up(), linked, byProgress)
	if !reachesAll {
		return nil
	}
	return remedy.New("On its host, run ", remedy.Command("kvctl move-leader "+to.hexID()), " to transfer leadership to ", to.Label(),
		", which reaches all other members")
}

func checkDisks(r *report) { r.passIfEmpty("no member reports a hung, slow or nearly full disk") }

func (e *examination) checkNotices(r *report) {
	for _, m := range e.Members {
		for _, n := range m.Notices() {
			row := e.row(health.Problem{Code: n.State.Code()})
			if n.State == health.Acted {
				row = health.Row{Severity: OK}
			}
			r.add(row.Severity, m.Label()+": "+n.String(), row.Remedy)
		}
	}
}
