package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health/notice"
	"kvd/internal/health/symptom"
)

// This file checks each member's availability, its own reports and its clock.

// clockTolerance is the largest clock offset that is not reported.
const clockTolerance = 5 * time.Second

func (e *examination) checkEndpoints(r *report) {
	if len(e.up()) == len(e.Members) { // Otherwise, the endpoint may be another name of a member that is down.
		for _, endpoint := range e.staleEndpoints {
			r.add(Warning, endpoint+" does not respond, and no member advertises it",
				"if its member was removed, replace the endpoint in the settings of every client; see `kvctl member list`")
		}
	}
	for _, o := range e.Outsiders {
		r.add(Problem, o.Endpoint+" "+o.Why,
			"clients that use these endpoints can write to one cluster and read from another. "+
				"If the endpoints should form one cluster, choose which cluster's data to keep. "+
				"Then join every other host to it, as described under \"Split brain\" in the disaster recovery guide. "+
				"The remaining findings describe the first endpoint's cluster")
	}
}

// canChange reports whether the cluster can commit a change, such as a membership change.
func (e *examination) canChange() bool {
	return e.quorumMargin() >= 0 && e.Leader() != nil
}

// replacement returns the steps that replace a member's lost or corrupt data with a copy from the
// other members.
func (e *examination) replacement() string {
	if e.HasBuiltinCA() {
		return "run `kvctl cluster invite`, then `echo TOKEN | kvd cluster join -` on the member's host"
	}
	return "run `kvd member rejoin` on the member's host"
}

// replacementOfVoter is like replacement, for a voter that is still running.
func (e *examination) replacementOfVoter() string {
	if voters, _ := e.voters(); voters == 2 { // The other voter has no quorum alone.
		return "stop it, run `kvd cluster recover` on the other voter's host, and " + e.replacement()
	}
	return e.replacement()
}

// mayBeCorrupt reports whether an alarm or a failed verification casts doubt on the member's data.
func (m *Member) mayBeCorrupt(alarms []*pb.AlarmMember) bool {
	alarmed := slices.ContainsFunc(alarms, func(a *pb.AlarmMember) bool {
		return a.GetAlarm() == pb.AlarmType_CORRUPT && (a.GetMemberID() == m.GetID() || a.GetMemberID() == 0)
	})
	blocked := slices.ContainsFunc(m.Notices(), func(n notice.Notice) bool {
		return n.Mechanism == notice.Promotion && n.State == notice.Blocked
	})
	return alarmed || blocked
}

func (e *examination) checkMembers(r *report) {
	for _, m := range e.Members {
		switch blocked, isBlocked := errors.AsType[cannotWriteError](m.Err); {
		case m.IsSpare():
			r.add(OK, m.Label()+" is a spare", "")
		case m.Up():
			if m.GetIsLearner() && !m.undersized() { // checkStatusErrors reports an undersized learner
				remedy := fmt.Sprintf("when it has caught up, run `kvctl member promote %x`", m.GetID())
				switch {
				case m.mayBeCorrupt(e.Alarms):
					remedy = "do not promote it, because its data may be corrupt; resolve the other findings first"
				case !e.canChange():
					remedy = "you can promote it when the cluster has a leader again"
				}
				r.add(Note, m.Label()+" is a learner and does not vote", remedy)
			}
		case isBlocked:
			r.add(Problem, m.Label()+": "+blocked.Error(), remedyForWriteBlocker(blocked.kind)).about(m)
		case m.obscured:
			e.reportObscured(r, m)
		case m.GetName() == "":
			r.add(Warning, fmt.Sprintf("member %x (%s) was added but has never started", m.GetID(), strings.Join(m.GetPeerURLs(), ",")),
				e.remedyForUnstarted(m)).about(m)
		default:
			r.add(Problem, fmt.Sprintf("%s at %s is unreachable: %s", m.Label(),
				cmp.Or(m.Endpoint, strings.Join(m.GetPeerURLs(), ",")), Reason(m.Err)),
				e.remedyForDown(m)).
				about(m).dueTo(cause{"certificates", m.GetID()})
		}
	}
	for _, m := range e.withSymptom(symptom.WritesLeftBehind) {
		s, _ := m.symptom(symptom.WritesLeftBehind)
		r.add(Problem, m.Label()+" reports that "+s.Text, symptom.WritesLeftBehindRemedy).about(m)
	}
	if len(e.up()) == len(e.Members) {
		r.add(OK, fmt.Sprintf("%d of %[1]d members responded", len(e.Members)), "")
	}
}

// reportObscured reports a member that does not respond but may be running.
func (e *examination) reportObscured(r *report, m *Member) {
	found := fmt.Sprintf("%s at %s cannot be queried from here: %s", m.Label(), m.Endpoint, Reason(m.Err))
	remedy := e.accessRemedy()
	if e.quorumUnknown() { // The fault is more likely at this host; checkQuorum reports it.
		r.add(Warning, found, remedy).about(m)
		return
	}
	if !e.obscured {
		found = fmt.Sprintf("%s is connected to the cluster, but %s cannot be queried from here: %s", m.Label(), m.Endpoint, Reason(m.Err))
		remedy += ". On the member's host, `systemctl status kvd` shows whether it is starting and has a leader"
		if isCertificateError(m.Err) {
			remedy = e.remedyForDown(m)
		}
	}
	r.add(Problem, found, remedy).about(m).dueTo(cause{"certificates", m.GetID()})
}

// checkStatusErrors reports the errors in the members' Status responses that no other check covers.
func (e *examination) checkStatusErrors(r *report) {
	for _, m := range e.Members {
		for _, text := range m.Status.GetErrors() {
			_, isSymptom := symptom.ParseStatusError(text)
			_, isNotice := notice.ParseStatusError(text)
			isAlarm := strings.Contains(text, "alarm") || strings.Contains(text, "memberID")
			if !isSymptom && !isNotice && !isAlarm && text != notice.SpareStatus {
				r.add(Warning, m.Label()+" reports: "+text, "see the member's journal (`journalctl -u kvd`)").dueTo(e.causeAt(m))
			}
		}
	}
}

func (e *examination) remedyForUnstarted(m *Member) string {
	start := "start the member with the environment variables that \"member add\" printed"
	if e.HasBuiltinCA() {
		start = "run kvd cluster join again on the member's host"
	}
	if !e.canChange() && !e.obscured {
		return start + ". The member cannot be removed without quorum. " +
			"If it will never start, run 'kvd cluster recover' on the host of a member that has the data"
	}
	return fmt.Sprintf("%s, or remove it with `kvctl member remove %x`", start, m.GetID())
}

func (e *examination) remedyForDown(m *Member) string {
	remedy := "on the member's host, run `systemctl status kvd` and `journalctl -u kvd`. " +
		"If kvd is running, check that the address is a client URL and is reachable from this host."
	if unresolvedHost(m.Err) != "" {
		return remedyResolve + ". If the name resolves only while the member runs, start the member"
	}
	if isCertificateError(m.Err) {
		remedy = "on the member's host, check the clock (`timedatectl`), and run `journalctl -u kvd` to see which certificate is rejected."
		if e.HasBuiltinCA() {
			remedy += " If `kvd cluster recover` has created a new CA on that host, it serves a separate cluster: " +
				"see \"Split brain\" in docs/guides/disaster-recovery.md."
		}
	} else if errors.Is(m.Err, context.DeadlineExceeded) {
		remedy += " It may be a starting member, which is silent until it has caught up. " +
			"Packet loss has the same effect, and a wrong MTU also blocks TLS handshakes (" + testMTU + ")."
	}
	switch {
	case e.HasBuiltinCA() && e.canChange():
		remedy += " If the member's certificate is rejected, its address has changed or its data is lost, " +
			e.replacement() + "; intact data is kept"
	case e.HasBuiltinCA():
		remedy += " If the member's certificate is rejected or its address has changed, " + joinAgain + "."
	case e.canChange():
		remedy += " If the member's data is lost, " + e.replacement()
	}
	return remedy
}

// adviceForError returns the remedy for a failed request.
func (e *examination) adviceForError(err error) string {
	switch {
	case IsPermission(err) && e.hasCredentials:
		return "run the command as a user with the root role"
	case IsPermission(err):
		return remedyLogIn
	}
	return "see the findings above"
}

// remedyLogIn is the remedy for a request that was denied because it had no credentials.
const remedyLogIn = "authentication is required: pass --user root, or use a client certificate for root (`kvctl client-certificate root`)"

func (e *examination) checkClocks(r *report) {
	reporting := e.filter(func(m *Member) bool { return m.metrics != nil })
	for _, m := range reporting {
		if off := m.metrics.clockAhead; off.Abs() > clockTolerance {
			direction := "ahead of"
			if off < 0 {
				direction = "behind"
			}
			r.add(Warning, fmt.Sprintf("the clock of %s is %s %s this host's clock", m.Label(), off.Abs().Round(time.Second), direction),
				"run `timedatectl set-ntp true` on the host whose clock is wrong; "+
					"certificate validation and backup timestamps depend on the clock")
		}
	}
	if len(reporting) > 0 {
		r.passIfEmpty(fmt.Sprintf("all clocks are within %s of this host's clock", clockTolerance))
	}
}

func (e *examination) checkNotices(r *report) {
	for _, m := range e.Members {
		for _, n := range m.Notices() {
			found := m.Label() + ": " + n.String()
			switch n.State {
			case notice.Blocked:
				r.add(Problem, found, "follow the advice above; `journalctl -u kvd` on the member's host has details")
			case notice.Waiting:
				r.add(Warning, found, "the member continues automatically once the condition is met")
			case notice.Acted:
				r.add(OK, found, "")
			}
		}
	}
}
