package doctor

import (
	"fmt"
	"strings"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/health/symptom"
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
		remedy := "this version does not know the alarm type; clear the alarm with `kvctl alarm disarm`"
		switch a.GetAlarm() {
		case pb.AlarmType_NOSPACE:
			remedy = fmt.Sprintf("the cluster rejects writes until you free space. "+
				"Run `kvctl compaction %d`, or raise quota-backend-bytes. If the alarm does not clear automatically, "+
				"as with etcd members, run `kvctl defrag` on each member's host, then `kvctl alarm disarm`. "+
				"If the member's index is full, delete keys, add memory or raise quota-index-bytes", e.Revision())
		case pb.AlarmType_CORRUPT:
			replace := e.replacement()
			if a.GetMemberID() == 0 {
				replace = e.replacementOfVoter()
			}
			remedy = "the members' data is inconsistent. Run `kvctl endpoint hashkv` on each member's host, " +
				"with the same --rev, to find the member whose hash differs. To replace that member, " + replace +
				". Then run `kvctl alarm disarm`"
		}
		f := r.add(Problem, fmt.Sprintf("%s alarm on %s", a.GetAlarm(), e.NameOf(a.GetMemberID())), remedy)
		f.member = a.GetMemberID()
		if a.GetAlarm() == pb.AlarmType_NOSPACE { // all members hold the same data
			f.dueTo(e.alarmCause(pb.AlarmType_NOSPACE))
		}
	}
	r.passIfEmpty("none")
}

func (e *examination) checkSpace(r *report) {
	fullest := 0.0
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
				"run `kvctl defrag --endpoints="+m.Endpoint+
					"` to reclaim the space. etcd members serve no requests while they defragment; defragment the leader last").
				dueTo(e.alarmCause(pb.AlarmType_NOSPACE))
		}
		if s.GetDbSizeQuota() <= 0 {
			continue
		}
		taken := m.Used()
		full := float64(taken) / float64(s.GetDbSizeQuota())
		fullest = max(fullest, full)
		if full > quotaWarning && !m.undersized() {
			r.add(quotaSeverity(full), fmt.Sprintf("%s's database uses %s of its %s quota", m.Label(),
				humanize.Bytes(uint64(taken)), humanize.Bytes(uint64(s.GetDbSizeQuota()))),
				"the cluster rejects all writes when a voter reaches its quota. Find large prefixes (`kvctl top`), "+
					"delete unneeded keys and compact (kvctl compaction), or raise quota-backend-bytes. "+
					"etcd members must also be defragmented (kvctl defrag)").
				dueTo(e.alarmCause(pb.AlarmType_NOSPACE))
		}
	}
	r.passIfEmpty(fmt.Sprintf("the largest database uses %.0f%% of its quota", fullest*100))
}

// checkIndex reports an index that is near its quota. Each member derives that quota from its own
// memory limit, but one member that reaches it stops writes in the whole cluster.
func (e *examination) checkIndex(r *report, m *Member) {
	if m.metrics == nil || m.metrics.indexQuota == 0 {
		return
	}
	used := m.metrics.indexBytes
	quota := m.metrics.indexQuota
	if used/quota > quotaWarning {
		r.add(quotaSeverity(used/quota), fmt.Sprintf("%s's index uses %s of its %s memory quota",
			m.Label(), humanize.Bytes(uint64(used)), humanize.Bytes(uint64(quota))),
			"the cluster rejects all writes when a voter reaches this quota. Raise the member's memory limit or quota-index-bytes, "+
				"or delete at most a fifth of the keys at a time and compact (kvctl compaction)").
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
					"or run `kvctl compaction <revision>` regularly (the Kubernetes API server compacts automatically)")
		} else {
			r.add(OK, fmt.Sprintf("revisions %d to %d are retained", max(compacted, 1), now), "")
		}
		return
	}
}

func (e *examination) checkData(r *report) {
	e.checkCompactionHashes(r)
	replace := "treat the data that most voters share as correct, unless it lacks data that you restored, " +
		"or one of them has just received it from another. If no such group exists, stop all writes. " +
		"To replace each incorrect member, " + e.replacementOfVoter()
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
		r.add(OK, fmt.Sprintf("%d members have identical data", compared), "")
	case compared > 1:
		r.add(Note, "the data could not be compared because a compaction is in progress, or no write has followed the last one",
			"run the check again after the next write")
	}
}

// checkCompactionHashes reports the members that the leader cannot compare after compactions.
func (e *examination) checkCompactionHashes(r *report) {
	for _, m := range e.Members {
		if s, found := m.symptom(symptom.HashesMissing); found {
			r.add(Warning, m.Label()+": "+s.Text, symptom.HashesMissingRemedy).about(m)
		}
	}
}
