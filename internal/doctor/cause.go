package doctor

import (
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health"
	"kvd/internal/state/quorum"
)

// cause identifies the finding that explains another finding. It matches the first warning or
// problem that the named check reported about the member, or about any member if member is 0. The
// zero value matches nothing.
type cause struct {
	check  string
	member uint64
}

// about records which member a finding is about, so that a cause can refer to it.
func (f *Finding) about(m *Member) *Finding {
	f.member = m.GetID()
	return f
}

// dueTo records the cause of a finding. It has no effect if no earlier finding matches the cause.
func (f *Finding) dueTo(c cause) { f.cause = c }

func rank(s Severity) int { return slices.Index([]Severity{OK, Note, Warning, Problem}, s) }

// causesFirst sorts findings by severity and puts each root cause before its consequences. It sets
// CausedBy on the consequences. CausedBy stays empty if a consequence is more severe than its
// cause. Otherwise, output that omits consequences could omit the only problem.
//
// A cause must come from an earlier check than its consequences, which rules out cycles.
func causesFirst(all []Finding) []Finding {
	var groups [][]Finding
	groupOf := make([]int, len(all))
	for i, f := range all {
		at := slices.IndexFunc(all[:i], func(g Finding) bool {
			isAboutMember := f.cause.member == 0 || g.member == f.cause.member
			return g.Check == f.cause.check && rank(g.Severity) >= rank(Warning) && isAboutMember
		})
		if at < 0 {
			groupOf[i] = len(groups)
			groups = append(groups, []Finding{f})
			continue
		}
		groupOf[i] = groupOf[at]
		group := &groups[groupOf[i]]
		if root := (*group)[0]; rank(root.Severity) >= rank(f.Severity) && !f.essential {
			f.CausedBy = root.Check
		}
		*group = append(*group, f)
	}
	worst := func(group []Finding) (highest int) {
		for _, f := range group {
			highest = max(highest, rank(f.Severity))
		}
		return highest
	}
	slices.SortStableFunc(groups, func(a, b []Finding) int { return cmp.Compare(worst(b), worst(a)) })
	for _, group := range groups { // put marked consequences directly after their root cause
		slices.SortStableFunc(group[1:], func(a, b Finding) int { return cmp.Compare(b.CausedBy, a.CausedBy) })
	}
	return slices.Concat(groups...)
}

// ownCause returns the member-specific cause of a member's failure or slowness, or the zero cause
// if there is none.
func (c *Cluster) ownCause(m *Member) cause {
	switch symptoms := m.Problems(); {
	case !m.Up():
		return cause{"members", m.GetID()}
	case symptoms.Has(health.WALHung, health.DatabaseHung):
		return cause{"disks", m.GetID()}
	case c.missingConnections(m) > 0:
		return cause{check: "network"}
	case !m.CanWrite():
		return cause{"replication", m.GetID()}
	case symptoms.Has(health.WALOutlier, health.WALSlow):
		return cause{"disks", m.GetID()}
	}
	return cause{}
}

// missingConnections counts the members that are up but not connected to m.
func (c *Cluster) missingConnections(m *Member) int {
	return len(slices.DeleteFunc(c.Disconnected(), func(pair [2]*Member) bool { return pair[0] != m && pair[1] != m }))
}

// causeOfDisconnection explains why two members are disconnected. The returned cause matches only
// if the network check has reported one of the two as partitioned from all other members.
func (c *Cluster) causeOfDisconnection(pair [2]*Member) cause {
	m := pair[0]
	if c.missingConnections(pair[1]) > c.missingConnections(m) {
		m = pair[1]
	}
	return cause{"network", m.GetID()}
}

// causeAt returns the cause of a failed or slow request to a member.
func (c *Cluster) causeAt(m *Member) cause { return cmp.Or(c.ownCause(m), c.causeOfOutage()) }

// causeOfLostVoter returns the cause for the first voter that does not count toward quorum.
func (c *Cluster) causeOfLostVoter() cause {
	for _, m := range c.Members {
		if !m.GetIsLearner() && !m.CanWrite() {
			return c.ownCause(m)
		}
	}
	return cause{}
}

// causeOfOutage returns the cause of a cluster-wide outage, or the zero cause if the cluster is
// available.
func (c *Cluster) causeOfOutage() cause {
	switch leader := c.Leader(); {
	case c.quorumMargin() < 0, c.quorumUnknown():
		return cause{check: "quorum"}
	case leader == nil:
		return cause{check: "leader"}
	case !leader.CanWrite():
		return c.ownCause(leader)
	case c.logUnresponsive():
		return cause{check: "writes"}
	}
	return cause{}
}

// causeOfNoLeader returns the cause that prevents the members from electing a leader.
func (c *Cluster) causeOfNoLeader() cause {
	if c.quorumMargin() >= 0 && len(c.Disconnected()) > 0 {
		return cause{check: "network"}
	}
	return c.causeOfLostVoter()
}

// causeOfFailedWrite returns the cause of a timeout of a request through the Raft log. If the
// cluster has a leader and a quorum, the request may have gone to a member that cannot write.
func (c *Cluster) causeOfFailedWrite() cause {
	if outage := c.causeOfOutage(); outage.check != "writes" {
		return outage
	}
	if blocked := c.blockedVoters(); len(blocked) > 0 {
		return c.ownCause(blocked[0])
	}
	return cause{check: "network"}
}

// causeOfStall returns the cause of a replication symptom on a member.
func (c *Cluster) causeOfStall(m *Member, code health.Code) cause {
	own := c.ownCause(m)
	if own.check == "network" || m.Problems().Has(health.WALHung, health.DatabaseHung) {
		return own
	}
	if code == health.CommitStalled || code == health.ResignedCommitStalled {
		// Followers that are down or hung explain a stalled commit only if the remaining voters are
		// not a quorum.
		lost := c.filter(func(other *Member) bool {
			return !other.GetIsLearner() && (!other.Up() || other.Problems().Has(health.WALHung))
		})
		if voters, _ := c.voters(); voters-len(lost) < quorum.Size(voters) && len(lost) > 0 {
			return c.ownCause(lost[0])
		}
	}
	return cause{"replication", m.GetID()}
}

// causeOfError returns the cause of an error from a request that the survey sent through the Raft
// log.
func (c *Cluster) causeOfError(err error) cause {
	if IsTimeout(err) {
		return cause{check: "writes"}
	}
	if IsPermission(err) {
		return cause{}
	}
	return c.causeOfOutage()
}

// alarmCause returns the cause that matches the first active alarm of the given type.
func (c *Cluster) alarmCause(kind pb.AlarmType) cause {
	for _, a := range c.Alarms {
		if a.GetAlarm() == kind {
			return cause{"alarms", a.GetMemberID()}
		}
	}
	return cause{}
}
