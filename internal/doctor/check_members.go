package doctor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/base/etcdversion"
	"kvd/internal/cluster/quorum"
	"kvd/internal/cluster/restart/rolling"
	"kvd/internal/doctor/notice"
	"kvd/internal/doctor/symptom"
)

// This file checks member availability, quorum and leadership.

// Thresholds for findings.
const (
	lagWarning     = 5000 // entries; as many as a member retains for slow followers
	slowRead       = 100 * time.Millisecond
	maxVoters      = 7
	clockTolerance = 5 * time.Second
)

func (e *examination) checkEndpoints(r *report) {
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
		return "run `kvctl cluster invite`, then `kvd cluster join TOKEN` on the member's host"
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
		switch {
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
		remedy += ". On the member's host, `systemctl status kvd` shows whether it has a leader"
		if isCertificateError(m.Err) {
			remedy = e.remedyForDown(m)
		}
	}
	r.add(Problem, found, remedy).about(m).dueTo(cause{"certificates", m.GetID()})
}

// undersized reports whether the member is a learner whose quotas are too small for the data.
func (m *Member) undersized() bool { return slices.Contains(m.Status.GetErrors(), notice.Undersized) }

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
		remedy += " Packet loss has the same effect, and a wrong MTU also blocks TLS handshakes (" + testMTU + ")."
	}
	if e.HasBuiltinCA() {
		remedy += " If the member's certificate is rejected or its address has changed, " + joinAgain + "."
	}
	if e.canChange() {
		remedy += " If the member's data is lost, " + e.replacement()
	}
	return remedy
}

func (e *examination) checkQuorum(r *report) {
	voters, up := e.voters()
	margin := e.quorumMargin()
	switch {
	case e.obscured:
		r.add(OK, "the cluster has quorum: a request through the Raft log succeeded", "")
		return
	case e.quorumUnknown():
		r.add(Problem, e.describeUnknownQuorum(), "run `kvctl doctor` on another member's host before you change anything")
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
			f.Remedy = "start the members that are down; the cluster recovers as soon as it has quorum. " +
				"Only if too many members are permanently lost, run 'kvd cluster recover' on a surviving host"
		}
		f.dueTo(e.causeOfLostVoter())
		return
	case e.partitioned() && len(e.obscuredVoters()) == 0:
		r.add(Problem, e.capacity()+", but none is connected to a quorum", remedyReconnect).dueTo(cause{check: "network"})
		return
	case voters == 1:
		remedy := "add two members with `kvctl member add`"
		if e.HasBuiltinCA() {
			remedy = "add two members: run `kvctl cluster invite --uses=2`, then `kvd cluster join TOKEN` on each new host"
		}
		r.add(Warning, "the cluster has only one voter, which is a single point of failure", remedy)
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
	for _, m := range e.Members {
		if s, found := m.symptom(symptom.FrequentElections); found {
			r.add(Warning, m.Label()+": "+s.Text,
				"unless you are restarting members or moving the leader, "+
					"see \"Frequent leader elections\" in docs/guides/performance-tuning.md")
			break // All members see the same elections.
		}
	}
	leader := e.Leader()
	if leader == nil && (e.obscured || e.quorumUnknown()) {
		return
	}
	if leader == nil {
		r.add(Problem, "the cluster has no leader"+partitionCaveat(e.Members),
			"a quorum of voters must be up and able to reach each other's peer URLs. "+
				"If elections keep failing, check the network and the disks").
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
				"run the check again. If the finding persists, the member cannot reach the other members' peer URLs").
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
				"the member has a slow disk or network, or is catching up after downtime. "+
					"If the lag does not shrink (`kvctl status --watch`), check its disk first").
				dueTo(e.ownCause(m))
		}
	}
	if e.Leader() != nil {
		r.passIfEmpty(fmt.Sprintf("no member is more than %d log entries behind", worst))
	}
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

// checkTxnPermissions reports members that apply transactions which other members reject.
func (e *examination) checkTxnPermissions(r *report) {
	old := e.filter(func(m *Member) bool { return etcdversion.SkipsTxnPermissionChecks(m.Status.GetVersion()) })
	enabled := e.Auth.GetEnabled() || IsPermission(e.AuthErr)
	if !enabled || len(old) == 0 || len(old) == len(e.up()) {
		return
	}
	for _, m := range old {
		r.add(Warning, fmt.Sprintf("authentication is enabled, and %s runs etcd %s, "+
			"which applies transactions that newer members reject for lack of permission, so the members' data can diverge",
			m.Label(), m.Status.GetVersion()),
			"upgrade the member to etcd 3.5.30, 3.6.11 or later, or replace it with kvd; "+
				"then run `kvctl doctor` as a user with the root role, which compares the data")
	}
}

// checkHeldVersion reports a cluster version that only an operator can raise.
func (e *examination) checkHeldVersion(r *report) {
	version := ""
	for _, m := range e.Members {
		if !m.Up() || !m.isKvd() || !etcdversion.Held(m.metrics.cluster) || m.Status.GetDowngradeInfo().GetEnabled() {
			return
		}
		version = m.metrics.cluster
	}
	if version != "" {
		r.add(Note, "the cluster version is held at "+version+", so that the members can return to etcd "+version,
			"when you no longer need that rollback, run `kvctl cluster raise-version`")
	}
}

func (e *examination) checkVersions(r *report) {
	apis := map[string]bool{}
	kvds := map[string]bool{}
	products := map[string]bool{}
	for _, m := range e.up() {
		if d := m.Status.GetDowngradeInfo(); d.GetEnabled() {
			r.add(Note, "a downgrade to "+d.GetTargetVersion()+" is in progress",
				"replace the binary on one member at a time, or cancel the downgrade with `kvctl downgrade cancel`")
			return
		}
		products[m.Product()] = true
		if m.isKvd() {
			kvds[m.Product()] = true
		}
		// Compare only major.minor. kvd reports a specific patch release of etcd as its version,
		// but is compatible with every patch release of that minor version.
		api := m.Status.GetVersion()
		apis[api[:max(strings.LastIndexByte(api, '.'), 0)]] = true
	}
	switch {
	case len(products) == 0:
	case len(products) == 1:
		r.add(OK, "all members run "+e.Products(), "")
	case len(products) == 2 && len(apis) == 1 && slices.ContainsFunc(e.up(), func(m *Member) bool { return m.metrics == nil }):
		r.add(Note, "not all members reported whether they run etcd or kvd ("+e.Products()+")",
			"check that their /metrics endpoints respond")
	case len(products) == 2 && len(kvds) == 1 && len(apis) == 1:
		r.add(Note, "members run a mix of etcd and kvd ("+e.Products()+")",
			"etcd and kvd members can run together; to finish the migration, replace one member at a time")
	default:
		r.add(Warning, "members run different versions ("+e.Products()+")",
			"finish the upgrade; until then, the cluster supports only the features of its oldest member")
	}
}

// checkRestarts reports pending restarts, which a package upgrade or an operator has requested.
func (e *examination) checkRestarts(r *report) {
	for _, m := range e.up() {
		if m.metrics == nil || m.metrics.restart.Reason == "" {
			continue
		}
		found := m.Label() + " has a restart pending, and is waiting for " + m.metrics.restart.Detail
		switch m.metrics.restart.Reason {
		case rolling.ForLock, rolling.ForStop:
			r.add(Note, found, "no action is needed; members restart one at a time")
		case rolling.ForCheck, rolling.ForSystemd:
			r.add(Warning, found,
				"on the member's host, fix the errors that `journalctl -u kvd` and `kvd config check --unit` report; "+
					"the member then restarts automatically")
		default:
			r.add(Warning, found, "resolve the findings about members and alarms; the member then restarts automatically")
		}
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
				"linearizable reads require a leader that is connected to a quorum; "+e.adviceForError(read.err)).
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
