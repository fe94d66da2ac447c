package cluster

import (
	"cmp"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/internal/doctor"
	"kvd/internal/pki"
	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
)

// repair follows the disaster recovery guide until the cluster is whole, and returns the history
// that it has kept.
func (o *operator) repair() *history {
	const attempts = 4
	o.hasRecoveredEarly = len(o.histories.all) > 1
	defect := func() string { return o.defectOf(o.historyToKeep()) }
	isWhole := func() bool { return defect() == "" }
	// kvd gets the time to heal itself first.
	await(writeLimit+o.transferTime()+5*time.Second, func() bool { return o.historyToKeep().lastWrite > o.lastChange })
	patience := 10 * time.Second
	if o.setup.AutoRejoin || o.setup.Autopilot {
		patience += 2 * deadAfter
	}
	// With autopilot, a cluster also counts as whole while a learner is about to be promoted.
	await(patience+o.transferTime(), func() bool { return isWhole() && !o.lacksVoter(o.historyToKeep()) })
	o.tasks++
	o.awaitVerdictCheck()
	o.assessDamage()
	for _, h := range filter(o.hosts, func(h *host) bool { return h.DropsLargePackets }) {
		o.logf(h, "gets the right MTU")
		h.DropsLargePackets = false
		o.changed()
	}
	o.checkSplit()
	for _, h := range o.hosts {
		if h.role == clone {
			o.retire(h)
		}
	}
	for range attempts {
		if isWhole() {
			return o.historyToKeep()
		}
		o.logf(nil, "the operator finds that %s", defect())
		o.repairOnce()
		await(writeLimit+o.transferTime(), isWhole)
	}
	if !isWhole() {
		o.failf(plan.NotRepaired, "%s", defect())
	}
	return o.historyToKeep()
}

// defectOf describes what keeps the cluster from being whole, or returns "".
func (o *operator) defectOf(kept *history) string {
	hosts := filter(o.hosts, (*host).isInUse)
	for _, h := range hosts {
		switch {
		case !h.isServing() || kept.member(h) == nil:
			return fmt.Sprintf("%v is not a serving member", h)
		case h.role == voter && !kept.isVoter(h) && !o.setup.Autopilot: // Autopilot may have swapped the roles.
			return fmt.Sprintf("%v does not vote", h)
		case kept.isVoter(h) && o.now()-h.status.lastRead > 8*time.Second:
			return fmt.Sprintf("%v serves no reads", h)
		}
	}
	if len(kept.members) != len(hosts) {
		return fmt.Sprintf("the cluster has %d members on %d hosts", len(kept.members), len(hosts))
	}
	if o.now()-kept.lastWrite > 5*time.Second || kept.lastWrite < o.lastChange {
		return "the cluster accepts no writes"
	}
	if slices.ContainsFunc(o.histories.all, func(h *history) bool { return h != kept && len(h.serving()) > 0 }) {
		return "there are several clusters"
	}
	return ""
}

func (o *operator) isWorking(h *history) bool {
	return o.now()-h.lastWrite < 10*time.Second && h.lastWrite > 0
}

// historyToKeep returns the working history with the most members, or else the newest one.
func (o *operator) historyToKeep() *history {
	if o.kept != nil && o.isWorking(o.kept) {
		return o.kept
	}
	kept := o.currentHistory()
	for _, h := range o.histories.all {
		if o.isWorking(h) && (!o.isWorking(kept) || len(h.serving()) > len(kept.serving())) {
			kept = h
		}
	}
	return kept
}

// assessDamage records how the faults have ended without the operator's help.
func (o *operator) assessDamage() {
	kept := o.historyToKeep()
	if !o.isWorking(kept) && o.mayBlameMechanisms() {
		o.harm(plan.QuorumLost)
	}
	isIdleSpare := func(h *host) bool {
		return h.role == spare && h.isServing() && kept.member(h) != nil && !kept.isVoter(h)
	}
	servingVoters := filter(kept.serving(), kept.isVoter)
	// A host whose addition was interrupted has never voted, so no spare is meant to take its place.
	isReplaceable := func(h *host) bool { return h.role == voter && !h.isTieBreaker() && !slices.Contains(servingVoters, h) }
	hasLostVoter := o.lacksVoter(kept) && len(servingVoters) < kept.maxVoters && slices.ContainsFunc(o.hosts, isReplaceable)
	if o.isWorking(kept) && len(o.histories.all) == 1 && hasLostVoter && slices.ContainsFunc(o.hosts, isIdleSpare) {
		o.harm(plan.RedundancyLost)
	}
}

// lacksVoter reports whether fewer voters serve than the cluster was set up with.
func (o *operator) lacksVoter(kept *history) bool {
	voters := filter(o.hosts, func(h *host) bool { return h.role == voter })
	return len(filter(kept.serving(), kept.isVoter)) < len(voters)
}

// checkRestartPermitted runs when the cluster is whole. No record of an earlier replacement, and no report
// of an earlier split, may keep its voters from restarting. The lock of a killed command expires later.
func (o *operator) checkRestartPermitted(kept *history) {
	voters := filter(kept.serving(), func(h *host) bool { return kept.isVoter(h) && !h.runsEtcd() })
	if o.lacksVoter(kept) || len(voters) == 0 {
		return
	}
	h := voters[0]
	var result outcome
	for range 6 {
		result = h.run(commandTimeout, "kvctl member may-stop --skip-check --wait=10s")
		if result.ok() || strings.Contains(result.output, "restart lock") {
			return
		}
	}
	o.failf(plan.RestartBlocked, "%s", result.output)
}

// checkSplit runs when the network is whole. If several histories still accept writes, each must report that.
func (o *operator) checkSplit() {
	var working, silent []*history
	isReported := func() bool {
		working = filter(o.histories.all, o.isWorking)
		if len(working) < 2 {
			return true
		}
		o.count(plan.CheckedSplits)
		silent = filter(working, func(h *history) bool { return !o.reportsSplit(h) })
		if len(silent) > 0 {
			time.Sleep(15 * time.Second)
		}
		return len(silent) == 0
	}
	if await(reportLimit, isReported) {
		return
	}
	for _, h := range silent {
		o.failAndContinuef(plan.SplitUnreported, "doctor on %v does not report that %d clusters accept writes", h.serving(), len(working))
	}
}

// reportsSplit reports whether "kvctl doctor" on a voter mentions another cluster.
func (o *operator) reportsSplit(h *history) bool {
	voters := filter(h.serving(), h.isVoter)
	if len(voters) == 0 {
		return false
	}
	isSplit := regexp.MustCompile(`(?i)(separate|another|different|second) cluster|several clusters|copy of this cluster`)
	return slices.ContainsFunc(o.askDoctor(voters[0]), func(f finding) bool { return isSplit.MatchString(f.Found) })
}

// finding is an element of the output of "kvctl doctor -w json".
type finding struct {
	Severity      doctor.Severity
	Found, Remedy string
}

func (o *operator) askDoctor(h *host) (findings []finding) {
	output := h.run(commandTimeout, "kvctl doctor -w json"+o.loginFlag()).output
	_ = json.NewDecoder(strings.NewReader(output)).Decode(&findings) // Without a response, there are none.
	return findings
}

// repairOnce applies the remedy for each problem that is visible now.
func (o *operator) repairOnce() {
	kept := o.historyToKeep()
	if !o.isWorking(kept) {
		o.regainQuorum(kept)
		kept = o.historyToKeep()
	}
	voters := filter(kept.serving(), kept.isVoter)
	if len(voters) == 0 || !o.isWorking(kept) {
		return
	}
	o.kept = kept
	via := voters[0]
	o.abandonOthers(kept)
	o.dismiss(kept, func(e *earlierMember) bool { return e.lost })
	for _, m := range kept.members {
		ownsMember := func(h *host) bool { return h.isInUse() && (h.Name == m.Name || kept.member(h) == m) }
		if !slices.ContainsFunc(o.hosts, ownsMember) {
			o.execute(via, "", fmt.Sprintf("kvctl member remove %x", m.ID))
		}
	}
	for _, h := range filter(o.hosts, (*host).isInUse) {
		o.repairHost(h, via)
	}
}

// regainQuorum recovers the survivor with the newest data, if too few voters have kept their data and
// their address. If enough have, no recovery must be needed.
func (o *operator) regainQuorum(h *history) {
	survivors := filter(h.intactVoters(), func(v *host) bool { return !v.moved })
	if len(survivors) >= h.quorum() {
		for _, v := range survivors {
			if !v.service.wanted || len(o.histories.all) > 1 { // A command or a split has stopped it.
				v.service.start()
			}
			o.disarmAlarms(v)
		}
		await(writeLimit, func() bool { return o.isWorking(h) })
		return
	}
	// The command names the best survivor, which may be a learner.
	survivors = filter(o.hosts, func(s *host) bool { return s.isInUse() && s.IsOn() && s.history() == h })
	slices.SortFunc(survivors, func(a, b *host) int { return cmp.Compare(b.wal.last, a.wal.last) })
	for _, survivor := range survivors {
		if o.recoverOn(survivor, false, "") {
			await(writeLimit, func() bool { return o.isWorking(survivor.history()) })
			return
		}
	}
	// A new member that is still waiting for its data cannot be asked, and the command advises to stop it.
	for _, empty := range filter(o.hosts, func(s *host) bool { return s.isInUse() && s.IsOn() && s.history() == nil }) {
		empty.service.stop()
	}
	// Nor can a member that has moved while no signer was left to renew its certificate.
	isSigner := func(s *host) bool { return s.hasFile(dataDir + "/" + pki.KeysFile) }
	hasMoved := func(s *host) bool { return s.moved }
	if o.setup.BuiltInCA && slices.ContainsFunc(survivors, hasMoved) && !slices.ContainsFunc(survivors, isSigner) {
		for _, other := range survivors[1:] {
			other.service.stop()
		}
	}
}

// abandonOthers follows the section "Split brain" for the clusters that are not kept.
func (o *operator) abandonOthers(kept *history) {
	for _, h := range filter(o.hosts, (*host).isInUse) {
		other := h.history()
		if other == nil || other == kept || !h.IsOn() {
			continue
		}
		isRecoveredHost := other.survivor == h
		if !isRecoveredHost || !o.setup.BuiltInCA {
			h.service.stop()
		}
		if o.setup.BuiltInCA && other.survivor != nil && !isRecoveredHost {
			o.execute(h, "", "kvd cluster reset --yes")
		}
	}
}

// repairHost makes a host a serving member of via's cluster.
func (o *operator) repairHost(h, via *host) {
	kept := via.history()
	if h.lost {
		o.logf(h, "is replaced with a new machine")
		h.lost = false
		h.damaged = true
		h.installDisks()
		h.boot()
	}
	if !h.hasFile(configFile) || !o.setup.BuiltInCA && !h.isServing() {
		var members []string
		for _, other := range filter(o.hosts, (*host).isInUse) {
			members = append(members, other.Name+"="+other.url(2380))
		}
		h.configure(strings.Join(members, ","), "existing")
	}
	isIntact := kept.member(h) != nil && !h.damaged
	if isIntact && (!h.service.wanted || len(o.histories.all) > 1) { // A command or a split has stopped it.
		h.service.start()
	}
	switch {
	case isIntact && await(writeLimit+o.transferTime(), h.isServing):
		o.disarmAlarms(h)
		if h.role == voter && !kept.isVoter(h) && !o.setup.Autopilot {
			o.promote(h, via)
		}
	case isIntact && kept.successor == nil && kept.member(h) != nil:
		// Replacing it would work, and would hide data that kvd has damaged itself.
		past := "has served before"
		if h.servedAs != h.id() {
			past = "has never served"
		}
		o.askDoctor(via)
		o.failf(plan.MemberStaysOut, "%v has its data and %s, but does not serve in a working cluster", h, past)
	case !o.join(h, via, "") && o.setup.BuiltInCA && kept.member(h) == nil:
		h.service.stop()
		o.execute(h, "", "kvd cluster reset --yes")
	}
}

// disarmAlarms follows doctor's advice on alarms.
func (o *operator) disarmAlarms(h *host) {
	const disarm = "kvctl alarm disarm"
	isAdvised := func(f finding) bool {
		return strings.Contains(f.Remedy, disarm) && !strings.Contains(f.Found, "CORRUPT")
	}
	if o.now()-h.history().lastWrite > 5*time.Second && slices.ContainsFunc(o.askDoctor(h), isAdvised) {
		o.execute(h, "", disarm)
	}
}

// replaceCA follows the section "Lost CA keys". Every existing member must get its new certificates
// before another host can join.
func (o *operator) replaceCA(signer *host) {
	const create = "kvd cluster create --new-authority --yes"
	if strings.Contains(o.execute(signer, "", create).output, "remove the unreachable member") {
		o.removeLostMembers(signer)
		o.execute(signer, "", create)
	}
	o.issueClientCertificate(signer)
	for _, h := range o.kept.serving() {
		if h != signer {
			token := findToken(signer.run(commandTimeout, "kvctl cluster invite"))
			o.execute(h, "", joinCommand(h, token))
		}
	}
}

// removeLostMembers removes the members that no host has any longer.
func (o *operator) removeLostMembers(via *host) {
	for _, m := range o.kept.members {
		if !slices.ContainsFunc(o.hosts, func(h *host) bool { return h.IsOn() && h.id() == member.ID(m.ID) }) {
			o.execute(via, "", fmt.Sprintf("kvctl member remove %x", m.ID))
		}
	}
}
