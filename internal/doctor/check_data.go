package doctor

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/shell"
	"kvd/internal/health"
	"kvd/internal/health/remedy"
	"kvd/internal/limit/usage"
)

// This file checks alarms, disk space and data consistency.

// Thresholds for findings.
const (
	quotaWarning         = 0.8 // fraction of the quota in use
	quotaProblem         = 0.95
	fragmentationWarning = 0.5 // fraction of the database file that is free pages
	minDefragSize        = 100 << 20
	historyWarning       = 1_000_000
)

func (e *examination) checkAlarms(r *report) {
	if e.AlarmsErr != nil {
		r.add(Warning, "could not list the alarms: "+Reason(e.AlarmsErr), e.adviceForError(e.AlarmsErr)).dueTo(e.causeOfError(e.AlarmsErr))
		return
	}
	for _, a := range e.Alarms {
		disarm := remedy.Kvctl("alarm disarm")
		advice := remedy.New("this version does not know the alarm type; clear the alarm with ", disarm)
		switch a.GetAlarm() {
		case pb.AlarmType_NOSPACE:
			advice = remedy.New("the cluster rejects writes until you free space",
				then, "Run ", remedy.Kvctl(fmt.Sprint("compaction ", e.Revision())), ", or raise quota-backend-bytes",
				then, "If the alarm does not clear automatically, as with etcd members, run ", remedy.Command("kvctl defrag"),
				" on each member's host, then ", disarm,
				then, "If the member's index is full, delete keys, add memory or raise quota-index-bytes")
		case pb.AlarmType_CORRUPT:
			advice = e.adviceForCorruption()
		}
		f := r.add(Problem, fmt.Sprintf("%s alarm on %s", a.GetAlarm(), e.SubjectOf(a)), advice)
		f.member = a.GetMemberID()
		if a.GetAlarm() == pb.AlarmType_NOSPACE { // all members hold the same data
			f.dueTo(e.alarmCause(pb.AlarmType_NOSPACE))
		}
	}
	r.passIfEmpty("none")
}

// adviceForCorruption returns the advice for any CORRUPT alarm. While the whole cluster has one, a member's own alarm
// does not show that its data is the incorrect version.
func (e *examination) adviceForCorruption() remedy.Remedy {
	if slices.ContainsFunc(e.Alarms, func(a *pb.AlarmMember) bool { return a.GetAlarm() == pb.AlarmType_CORRUPT && a.GetMemberID() == 0 }) {
		return remedy.New("no quorum agrees on the data, so any member may have the only correct copy",
			then, "Compare the members before you replace any, ",
			`as described under "Data corruption on one member" in the disaster recovery guide`)
	}
	return remedy.New("the members' data is inconsistent", then, "Run ", remedy.Command("kvctl endpoint hashkv"),
		" on each member's host, with the same --rev, to find the member whose hash differs",
		then, "To replace that member, ", e.replacement(), then, "Then run ", remedy.Kvctl("alarm disarm"))
}

func (e *examination) checkSpace(r *report) {
	fullest := -1.0
	for _, m := range e.Members {
		s := m.Status
		if !m.Up() || s.GetDbSize() == 0 {
			continue
		}
		e.checkIndex(r, m)
		unused := float64(s.GetDbSize()-s.GetDbSizeInUse()) / float64(s.GetDbSize())
		if unused > fragmentationWarning && s.GetDbSize() >= minDefragSize {
			r.add(Warning, fmt.Sprintf("%.0f%% of %s's database file (%s) is unused space",
				unused*100, m.Label(), humanize.Bytes(uint64(s.GetDbSize()))),
				"run ", remedy.KvctlAt(m.Endpoint, "defrag"),
				", or ", remedy.Command("kvctl defrag"), " on the member's host, to reclaim the space",
				then, "etcd members serve no requests while they defragment; defragment the leader last").
				dueTo(e.alarmCause(pb.AlarmType_NOSPACE))
		}
		if m.Quota() == 0 {
			r.add(Note, fmt.Sprintf("%s's database uses %s, but its quota is unknown", m.Label(), humanize.Bytes(uint64(m.Used()))),
				"compare that with its quota-backend-bytes, or make its /metrics endpoint reachable from this host")
		}
		if m.Quota() <= 0 {
			continue
		}
		taken := m.Used()
		full := float64(taken) / float64(m.Quota())
		fullest = max(fullest, full)
		if full > quotaWarning && !m.Problems().Has(health.Undersized) {
			r.add(quotaSeverity(full), fmt.Sprintf("%s's database uses %s of its %s quota", m.Label(),
				humanize.Bytes(uint64(taken)), humanize.Bytes(uint64(m.Quota()))),
				"the cluster rejects all writes when a voter reaches its quota", then, "Find large prefixes (", remedy.Kvctl("top"),
				"), delete unneeded keys and compact (", compaction(), "), or raise quota-backend-bytes",
				then, "etcd members must also be defragmented (", remedy.Kvctl("defrag --cluster"), ")").
				dueTo(e.alarmCause(pb.AlarmType_NOSPACE))
		}
	}
	if fullest >= 0 {
		r.passIfEmpty(fmt.Sprintf("the largest database uses %.0f%% of its quota", fullest*100))
	}
}

func compaction() remedy.Part { return remedy.Kvctl("compaction REVISION") }

// checkLimits reports the roles whose requests a limit is rejecting, or is about to.
func (e *examination) checkLimits(r *report) {
	for _, l := range e.limits {
		if float64(l.Used) <= quotaProblem*float64(l.Value) {
			continue
		}
		raise := fmt.Sprintf("role limit %s %s=%d", shell.Quote(l.Role), l.Kind, 2*max(l.Value, l.Used, 1))
		if l.Prefix != "" {
			raise += " --prefix=" + shell.Quote(l.Prefix)
		}
		advice := remedy.New("reduce the role's usage, or raise the limit, as with ", remedy.Kvctl(raise))
		if l.Kind == usage.History {
			advice = remedy.New("compact (", compaction(), "), or raise quota-backend-bytes")
		}
		r.add(Warning, fmt.Sprintf("role %s has used %d of its limit %s", l.Role, l.Used, l.Limit),
			advice, "; ", remedy.Kvctl("top --users"), " shows the rejected requests")
	}
}

// checkIndex reports an index that is near its quota. Each member derives that quota from its own
// memory limit, but one member that reaches it stops writes in the whole cluster.
func (e *examination) checkIndex(r *report, m *Member) {
	if m.facts == nil || m.facts.IndexQuota == 0 {
		return
	}
	used := float64(m.facts.IndexBytes)
	quota := float64(m.facts.IndexQuota)
	if used/quota > quotaWarning {
		r.add(quotaSeverity(used/quota), fmt.Sprintf("%s's index uses %s of its %s memory quota",
			m.Label(), humanize.Bytes(uint64(used)), humanize.Bytes(uint64(quota))),
			"the cluster rejects all writes when a voter reaches this quota", then,
			"Raise the member's memory limit or quota-index-bytes, "+
				"or delete at most a fifth of the keys at a time and compact (", compaction(), ")").
			dueTo(e.alarmCause(pb.AlarmType_NOSPACE))
	}
}

// quotaSeverity returns the severity for a quota of which the given fraction is used.
func quotaSeverity(fraction float64) Severity {
	if fraction > quotaProblem {
		return Problem
	}
	return Warning
}

func (e *examination) checkCompaction(r *report) {
	now := e.Revision()
	for _, m := range e.Members {
		h, ok := e.hashes[m.GetID()]
		if !ok || h.err != nil {
			continue
		}
		compacted := max(h.GetCompactRevision(), 0)
		if past := now - compacted; past > historyWarning {
			r.add(Warning, fmt.Sprintf("%s revisions of history have not been compacted", humanize.Comma(past)),
				"set auto-compaction-mode and auto-compaction-retention, "+
					"or run ", compaction(), " regularly (the Kubernetes API server compacts automatically)")
		} else {
			r.add(OK, fmt.Sprintf("revisions %d to %d are retained", max(compacted, 1), now))
		}
		return
	}
}

func (e *examination) checkData(r *report) {
	replace := remedy.New("treat the data that most voters share as correct, unless it lacks data that you restored, ",
		"or one of them has just received it from another", then, "If no such group exists, stop all writes",
		then, "To replace each incorrect member, ", e.replacementOfVoter())
	if a, b, found := e.diverged(); found {
		r.add(Problem,
			fmt.Sprintf("the members' data differs: at Raft index %d, %s is at revision %d, but at index %d, %s is at revision %d",
				a.position.to, a.Label(), a.position.revision, b.position.from, b.Label(), b.position.revision),
			replace).dueTo(e.alarmCause(pb.AlarmType_CORRUPT))
		return
	}
	var groups hashGroups
	compared := 0
	for _, m := range e.Members {
		h, ok := e.hashes[m.GetID()]
		switch {
		case !ok, IsLearnerRejection(h.err): // learners do not serve HashKV
		case h.isPeerPortClosed:
			r.add(Note, m.Label()+"'s data was not compared, because its peer port is unreachable",
				"run the check again when it is reachable").
				dueTo(cause{check: "network"})
		case h.err != nil:
			r.add(Note, fmt.Sprintf("%s's data was not compared: %s", m.Label(), Reason(h.err)), e.adviceForError(h.err)).
				dueTo(e.causeAt(m))
		case !m.isKvd() && h.value().IsUnreliableOnEtcd(e.emptyKeyspace):
			r.add(Note, m.Label()+"'s data was not compared: the keyspace is empty, "+
				"so etcd's hash depends on the progress of its compaction",
				"run the check again when at least one key exists")
		default:
			compared++
			groups.add(h.value(), m.Label())
		}
	}
	switch conflict := groups.conflict(); {
	case conflict != nil:
		r.add(Problem, "the members' data differs: "+strings.Join(conflict, " versus "), replace).dueTo(e.alarmCause(pb.AlarmType_CORRUPT))
	case compared > 1 && len(groups) == 1:
		r.add(OK, fmt.Sprintf("%d members have identical data", compared))
	case compared > 1:
		r.add(Note, "the data could not be compared because a compaction is in progress, or no write has followed the last one",
			"run the check again after the next write")
	}
}
