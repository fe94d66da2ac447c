package doctor

import (
	"fmt"
	"time"

	"github.com/dustin/go-humanize"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/state/quorum"
)

// This file checks quorum and leadership, and whether the cluster serves requests in time.

// Thresholds for findings.
const (
	lagWarning = 5000 // entries; as many as a member retains for slow followers
	slowRead   = 100 * time.Millisecond
	maxVoters  = 7
)

func (e *examination) checkQuorum(r *report) {
	voters, up := e.voters()
	margin := e.quorumMargin()
	switch {
	case e.obscured:
		r.add(OK, "the cluster has quorum: a request through the Raft log succeeded")
		return
	case e.quorumUnknown():
		r.add(Problem, e.describeUnknownQuorum(),
			"run ", remedy.Command("kvctl doctor"), " on another member's host before you change anything")
		return
	case e.losingQuorum():
		r.add(Problem, "writes still succeed, but quorum depends on a member that will soon stop accepting them",
			"start the members that are down, and repair those that cannot write").dueTo(e.causeOfLostVoter())
		return
	case margin < 0:
		f := r.add(Problem, fmt.Sprintf("%s, but quorum requires %d, so all writes fail", e.capacity(), quorum.Size(voters)),
			"repair the members that cannot write")
		if up < quorum.Size(voters) {
			f.essential = true
			f.Found += partitionCaveat(e.Members)
			f.Remedy = remedy.New("start the members that are down; the cluster recovers as soon as it has quorum",
				then, "Only if too many members are permanently lost, run ", recovery(), " on a surviving host")
		}
		f.dueTo(e.causeOfLostVoter())
		return
	case e.partitioned() && len(e.obscuredVoters()) == 0:
		r.add(Problem, e.capacity()+", but none is connected to a quorum", remedyReconnect).dueTo(cause{check: "network"})
		return
	case len(e.withProblem(health.VoterMissing)) > 0: // The number of voters is about to change.
		p := e.withProblem(health.VoterMissing)[0].problem(health.VoterMissing)
		r.add(e.row(p).Severity, "a voter is missing, so "+p.Text, e.row(p).Remedy)
	case voters == 1:
		advice := remedy.New("add two members with ", remedy.Kvctl("member add"))
		if e.HasBuiltinCA() {
			advice = remedy.New("add two members: ", join(" --uses=2"), " on each new host")
		}
		r.add(Warning, "the cluster has only one voter, which is a single point of failure", advice)
	case voters%2 == 0:
		r.add(Warning, fmt.Sprintf("%d voters tolerate no more failures than %d", voters, voters-1),
			"add or remove a member so that the number of voters is odd")
	case voters > maxVoters:
		r.add(Warning, fmt.Sprintf("%d voters slow down every write", voters),
			"five voters tolerate two failures, and more are rarely needed")
	}
	if len(e.obscuredVoters()) > 0 {
		r.add(Note, e.capacity()+"; "+e.tolerance(), "run the check on the host of each member that did not respond")
	} else if margin == 0 && e.writers() < voters {
		r.add(Problem, "one more failure loses quorum",
			"before any other work, recover the members that are down or cannot write").
			dueTo(e.causeOfLostVoter())
	} else if e.writersDisconnected() {
		r.add(Warning, e.capacity()+", but not all can reach each other; "+e.tolerance(), remedyReconnect).dueTo(cause{check: "network"})
	}
	if e.Leader() != nil { // Otherwise, nothing shows that the voters form a quorum.
		r.passIfEmpty(e.capacity() + "; " + e.tolerance())
	}
}

func (e *examination) checkLeader(r *report) {
	leader := e.Leader()
	if leader == nil && (e.obscured || e.quorumUnknown()) {
		return
	}
	if leader == nil {
		r.add(Problem, "the cluster has no leader"+partitionCaveat(e.Members),
			"a quorum of voters must be up and able to reach each other's peer URLs",
			then, "If elections keep failing, check the network and the disks").
			dueTo(e.causeOfNoLeader())
		return
	}
	for _, m := range e.Members {
		if m.Up() && m.Status.GetLeader() != leader.Status.GetHeader().GetMemberId() {
			found := m.Label() + " has no leader"
			if m.Status.GetLeader() != 0 {
				found = fmt.Sprintf("%s reports %s as the leader, but the leader is %s",
					m.Label(), e.NameOf(m.Status.GetLeader()), leader.Label())
			}
			r.add(Warning, found,
				"run the check again", then, "If the finding persists, the member cannot reach the other members' peer URLs").
				dueTo(e.ownCause(m))
		}
	}
	r.passIfEmpty(leader.Label() + " is the leader, and all members agree")
}

func (e *examination) checkLag(r *report) {
	var worst uint64
	for _, m := range e.Members {
		n, known := e.Lag(m)
		if !known {
			continue
		}
		worst = max(worst, n)
		if n > lagWarning {
			r.add(Warning, fmt.Sprintf("%s is %s log entries behind the leader", m.Label(), humanize.Comma(int64(n))),
				"the member has a slow disk or network, or is catching up after downtime",
				then, "If the lag does not shrink (", remedy.Kvctl("status --watch"), "), check its disk first").
				dueTo(e.ownCause(m))
		}
	}
	if e.Leader() != nil {
		r.passIfEmpty(fmt.Sprintf("no member is more than %d log entries behind", worst))
	}
}

func (e *examination) checkLatency(r *report) {
	var worst time.Duration
	for _, m := range e.Members {
		read, ok := e.reads[m.GetID()]
		switch {
		case !ok:
		case read.err != nil:
			r.add(Problem, fmt.Sprintf("%s cannot serve linearizable reads: %s", m.Label(), Reason(read.err)),
				"linearizable reads require a leader that is connected to a quorum; ", e.adviceForError(read.err)).
				dueTo(e.causeAt(m))
		case read.took > slowRead:
			r.add(Warning, fmt.Sprintf("a linearizable read on %s takes %s", m.Label(), read.took.Round(time.Millisecond)),
				"check the load on the member's host, and check the network between the members for delay and packet loss").
				dueTo(e.ownCause(m))
		default:
			worst = max(worst, read.took)
		}
	}
	if worst > 0 {
		r.passIfEmpty(fmt.Sprintf("linearizable reads take at most %s", worst.Round(10*time.Microsecond)))
	}
}

func (e *examination) checkWrites(r *report) {
	switch {
	case e.logUnresponsive():
		r.add(Problem, "a request through the Raft log got no response, so writes fail: "+Reason(e.AlarmsErr),
			"check the members' disks", then, "On the leader, ", health.InspectPath()).dueTo(e.causeOfFailedWrite())
	case e.AlarmsErr == nil && !e.passive:
		r.add(OK, "a request through the Raft log succeeds")
	}
}
