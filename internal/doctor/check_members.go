package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health"
	"kvd/internal/health/remedy"
)

// This file checks each member's availability, its own reports and its clock.

// clockTolerance is the largest clock offset that is not reported.
const clockTolerance = 5 * time.Second

func (e *examination) checkEndpoints(r *report) {
	if len(e.up()) == len(e.Members) { // Otherwise, the endpoint may be another name of a member that is down.
		for _, endpoint := range e.staleEndpoints {
			r.add(Warning, endpoint+" does not respond, and no member advertises it",
				"if its member was removed, replace the endpoint in the settings of every client; see ", remedy.Kvctl("member list"))
		}
	}
	for _, o := range e.Outsiders {
		r.add(Problem, o.Endpoint+" "+o.Why,
			"clients that use these endpoints can write to one cluster and read from another",
			then, "If the endpoints should form one cluster, choose which cluster's data to keep",
			then, `Then join every other host to it, as described under "Split brain" in the disaster recovery guide`,
			then, "The remaining findings describe the first endpoint's cluster")
	}
}

// canChange reports whether the cluster can commit a change, such as a membership change.
func (e *examination) canChange() bool {
	return e.quorumMargin() >= 0 && e.Leader() != nil
}

// replacement returns the steps that replace a member's lost or corrupt data with a copy from the
// other members.
func (e *examination) replacement() remedy.Remedy {
	if e.HasBuiltinCA() {
		return remedy.New(join(""), " on the member's host")
	}
	return remedy.New("run ", remedy.Command("kvd member rejoin"), " on the member's host")
}

// replacementOfVoter is like replacement, for a voter that is still running.
func (e *examination) replacementOfVoter() remedy.Remedy {
	if voters, _ := e.voters(); voters == 2 { // The other voter has no quorum alone.
		return remedy.New("stop it, run ", recovery(), " on the other voter's host, and ", e.replacement())
	}
	return e.replacement()
}

func recovery() remedy.Part { return remedy.Command("kvd cluster recover") }

// mayBeCorrupt reports whether an alarm or a failed verification casts doubt on the member's data.
func (m *Member) mayBeCorrupt(alarms []*pb.AlarmMember) bool {
	alarmed := slices.ContainsFunc(alarms, func(a *pb.AlarmMember) bool {
		return a.GetAlarm() == pb.AlarmType_CORRUPT && (a.GetMemberID() == m.GetID() || a.GetMemberID() == 0)
	})
	blocked := slices.ContainsFunc(m.Notices(), func(n health.Notice) bool {
		return n.Mechanism == health.Promotion && n.State == health.Blocked
	})
	return alarmed || blocked
}

func (e *examination) checkMembers(r *report) {
	for _, m := range e.Members {
		switch blocked, isBlocked := errors.AsType[cannotWriteError](m.Err); {
		case m.IsSpare():
			r.add(OK, m.Label()+" is a spare")
		case m.Up():
			if m.GetIsLearner() && !m.Problems().Has(health.Undersized) {
				r.add(Note, m.Label()+" is a learner and does not vote", e.remedyForLearner(m))
			}
		case isBlocked:
			r.add(Problem, m.Label()+": "+blocked.Error(), e.row(health.Problem{Code: blocked.code}).Remedy).about(m)
		case m.obscured:
			e.reportObscured(r, m)
		case m.GetName() == "":
			r.add(Warning, fmt.Sprintf("member %x (%s) was added but has never started", m.GetID(), m.peerURLs()),
				e.remedyForUnstarted(m)).about(m)
		default:
			r.add(Problem, fmt.Sprintf("%s at %s is unreachable: %s", m.Label(),
				cmp.Or(m.Endpoint, m.peerURLs()), Reason(m.Err)),
				e.remedyForDown(m)).
				about(m).dueTo(cause{"certificates", m.GetID()})
		}
	}
	if len(e.up()) == len(e.Members) {
		r.add(OK, fmt.Sprintf("%d of %[1]d members responded", len(e.Members)))
	}
}

// reportObscured reports a member that does not respond but may be running.
func (e *examination) reportObscured(r *report, m *Member) {
	found := fmt.Sprintf("%s at %s cannot be queried from here: %s", m.Label(), m.Endpoint, Reason(m.Err))
	advice := e.accessRemedy()
	if e.quorumUnknown() { // The fault is more likely at this host; checkQuorum reports it.
		r.add(Warning, found, advice).about(m)
		return
	}
	if !e.obscured {
		found = fmt.Sprintf("%s is connected to the cluster, but %s cannot be queried from here: %s", m.Label(), m.Endpoint, Reason(m.Err))
		advice = remedy.New(advice, then, "On the member's host, ", remedy.Progress(), " shows whether it is starting and has a leader")
		if isCertificateError(m.Err) {
			advice = e.remedyForDown(m)
		}
	}
	r.add(Problem, found, advice).about(m).dueTo(cause{"certificates", m.GetID()})
}

// checkStatusErrors reports the errors in the members' Status responses that no other check covers.
func (e *examination) checkStatusErrors(r *report) {
	for _, m := range e.Members {
		for _, text := range ReportIn(m.Status).Errors {
			if parseAlarm(text) == nil {
				r.add(Warning, m.Label()+" reports: "+text, "see the member's logs (", remedy.Logs(), ")").dueTo(e.causeAt(m))
			}
		}
	}
}

func (e *examination) remedyForLearner(m *Member) remedy.Remedy {
	switch {
	case m.mayBeCorrupt(e.Alarms):
		return remedy.New("do not promote it, because its data may be corrupt; resolve the other findings first")
	case !e.canChange():
		return remedy.New("you can promote it when the cluster has a leader again")
	}
	return remedy.New("when it has caught up, run ", remedy.Kvctl("member promote "+m.hexID()))
}

func (e *examination) remedyForUnstarted(m *Member) remedy.Remedy {
	start := remedy.New(`start the member with the environment variables that "member add" printed`)
	if e.HasBuiltinCA() {
		start = remedy.New("run ", remedy.Command("kvd cluster join"), " again on the member's host")
	}
	if !e.canChange() && !e.obscured {
		return remedy.New(start, then, "The member cannot be removed without quorum",
			then, "If it will never start, run ", recovery(), " on the host of a member that has the data")
	}
	return remedy.New(start, ", or remove it with ", remedy.Kvctl("member remove "+m.hexID()))
}

func (e *examination) remedyForDown(m *Member) remedy.Remedy {
	advice := remedy.New("on the member's host, run ", remedy.State(), " and ", remedy.Logs(),
		then, "If kvd is running, check that the address is a client URL and is reachable from this host")
	addStep := func(parts ...any) { advice = append(advice, remedy.New(parts...)...) }
	switch {
	case unresolvedHost(m.Err) != "":
		return remedy.New(resolve(), then, "If the name resolves only while the member runs, start the member")
	case isCertificateError(m.Err):
		advice = remedy.New("on the member's host, check the clock (", remedy.Command("timedatectl"), "), and run ", remedy.Logs(),
			" to see which certificate is rejected")
		if e.HasBuiltinCA() {
			addStep("If ", recovery(), " has created a new CA on that host, it serves a separate cluster: ",
				`see "Split brain" in docs/guides/disaster-recovery.md`)
		}
	case errors.Is(m.Err, context.DeadlineExceeded):
		addStep("It may be a starting member, which is silent until it has caught up",
			then, "Packet loss has the same effect, and a wrong MTU also blocks TLS handshakes (", health.ProbeMTU(), ")")
	}
	switch {
	case e.HasBuiltinCA() && e.canChange():
		addStep("If the member's certificate is rejected, its address has changed or its data is lost, ",
			e.replacement(), "; intact data is kept")
	case e.HasBuiltinCA():
		addStep("If the member's certificate is rejected or its address has changed, ", joinAgain())
	case e.canChange():
		addStep("If the member's data is lost, ", e.replacement())
	}
	return advice
}

// adviceForError returns the remedy for a failed request.
func (e *examination) adviceForError(err error) remedy.Remedy {
	switch {
	case IsPermission(err) && e.hasCredentials:
		return remedy.New("run the command as a user with the root role")
	case IsPermission(err):
		return logIn()
	}
	return remedy.New("see the findings above")
}

// logIn is the remedy for a request that was denied because it had no credentials.
func logIn() remedy.Remedy {
	return remedy.New("authentication is required: pass --user root, or use a client certificate for root (",
		remedy.Command("kvctl client-certificate root"), ")")
}

func (e *examination) checkClocks(r *report) {
	reporting := e.filter(func(m *Member) bool { return m.facts != nil })
	for _, m := range reporting {
		if off := m.facts.clockAhead; off.Abs() > clockTolerance {
			direction := "ahead of"
			if off < 0 {
				direction = "behind"
			}
			r.add(Warning, fmt.Sprintf("the clock of %s is %s %s this host's clock", m.Label(), off.Abs().Round(time.Second), direction),
				"run ", remedy.Command("timedatectl set-ntp true"), " on the host whose clock is wrong; "+
					"certificate validation and backup timestamps depend on the clock")
		}
	}
	if len(reporting) > 0 {
		r.passIfEmpty(fmt.Sprintf("all clocks are within %s of this host's clock", clockTolerance))
	}
}
