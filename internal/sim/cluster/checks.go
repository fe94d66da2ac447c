package cluster

import (
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/internal/sim/plan"
)

// checkPermittedStop is called when a host stops with kvd's permission. The manual exempts clusters
// that are meant to have at most two voters.
func (w *world) checkPermittedStop(stopping *host) {
	w.emit(plan.RestartLocked, stopping)
	h := stopping.history()
	intended := filter(w.hosts, func(v *host) bool { return v.role == voter })
	if h == nil || h != w.histories.all[0] || h.successor != nil || len(intended) <= 2 || !h.isVoter(stopping) {
		return
	}
	// kvd queries the other members, but needs some time to notice a cut link between two of them, or a hung disk.
	isJustBegun := func(step plan.Step) bool {
		detectionTime := time.Second
		if step.Action.Interrupts() || step.Action == plan.HungDisk {
			detectionTime = 6 * time.Second
		}
		return step.Action != plan.RollingReboot && w.now()-w.readyAt-step.At < detectionTime
	}
	// While new connections fail, only kvd knows which ones are left.
	failsDials := func(v *host) bool { return v.dialFailures > 0 }
	if slices.ContainsFunc(w.result.Executed, isJustBegun) || slices.ContainsFunc(w.hosts, failsDials) {
		return
	}
	// A change may not have been reported yet. Only a promotion, or a removal that lowers the quorum,
	// makes the stop safer than it seems.
	mayBeSafer := h.lastPromotion == h.lastReconfigured || h.voterCount()%2 == 0 && h.voterCount() > 2
	if h.membersIndex < h.reconfiguredIndex && mayBeSafer {
		return
	}
	isUp := func(v *host) bool {
		canWrite := v.pauses == 0 && v.walDisk().Hung == 0
		return h.isVoter(v) && v.service.isRunning() && v.service.wanted && !v.damaged && canWrite
	}
	others := filter(w.hosts, func(v *host) bool { return isUp(v) && v != stopping })
	hadQuorum := w.now()-h.lastWrite < 5*time.Second && w.connectedQuorum(h, filter(w.hosts, isUp)) != nil
	if !hadQuorum {
		return
	}
	w.count(plan.CheckedStops)
	if w.connectedQuorum(h, others) == nil {
		w.failf(plan.StopTookQuorum, "%v may stop, which leaves %v of %d voters", stopping, others, h.voterCount())
	}
}

// verdictInterval is the pause between two comparisons of "status" with "may-stop".
const verdictInterval = 5 * time.Second

// monitorVerdict checks that "status" reports no healthy cluster while "may-stop" denies a voter its stop. It asks
// the voters in turn. The two commands are not atomic, so a contradiction counts only if it is repeated.
func (o *operator) monitorVerdict() {
	for turn := 0; ; turn++ {
		time.Sleep(verdictInterval)
		current := o.currentHistory()
		voters := filter(current.serving(), func(h *host) bool { return current.isVoter(h) && !h.runsEtcd() })
		if len(voters) > 0 {
			o.checkVerdict(voters[turn%len(voters)])
		}
	}
}

func (o *operator) checkVerdict(h *host) {
	situation := ""
	for round := 1; ; round++ {
		if slices.ContainsFunc(o.hosts, (*host).losesPackets) {
			situation = plan.LinksLosePackets
		}
		denial := o.denialDespiteHealth(h)
		if denial == "" {
			return
		}
		limit := 2
		if strings.Contains(denial, "does not respond") {
			limit = 4 // A member reports failing connections only after several probes.
		}
		if round >= limit {
			o.failAndContinuef(plan.FalselyHealthy, "may-stop on %v says: %s%s", h, strings.TrimSpace(denial), while(situation))
			return
		}
		time.Sleep(verdictInterval)
	}
}

// denialDespiteHealth returns the output of "may-stop" if that contradicts "status", and otherwise "". A permission
// takes the restart lock, so the command runs only while the operator is idle, and new steps wait for it.
func (o *operator) denialDespiteHealth(h *host) string {
	isQuiet := func() bool { return o.tasks == 0 && o.commands == 0 && o.now()-o.lastChange >= verdictInterval }
	if !isQuiet() || !isHealthy(o.statusOn(h)) || !isQuiet() {
		return ""
	}
	o.isAskingToStop = true
	defer func() { o.isAskingToStop = false }()
	o.count(plan.CheckedVerdicts)
	result := h.run(commandTimeout, "kvctl member may-stop --skip-check")
	if result.ok() {
		h.run(commandTimeout, "kvctl member may-stop --release")
		return ""
	}
	isRestart := regexp.MustCompile(`restart lock|restart that is in progress|is about to stop|is starting|has just connected`)
	if isRestart.MatchString(result.output) {
		return ""
	}
	return result.output
}

func (o *operator) statusOn(h *host) string {
	return h.run(commandTimeout, "kvctl status"+o.loginFlag()).output
}

func isHealthy(status string) bool { return strings.Contains(status, "  healthy: ") }

// awaitVerdictCheck returns when denialDespiteHealth holds no restart lock.
func (o *operator) awaitVerdictCheck() {
	await(2*commandTimeout, func() bool { return !o.isAskingToStop })
}

// checkReturnedMembers is called when a history has accepted a write. Members that were down during
// a recovery or a restore must not resume the old history if they can reach the new one.
func (w *world) checkReturnedMembers(old *history) {
	recovered := old.successor
	if recovered == nil || recovered.survivor == nil {
		return
	}
	survivor := recovered.survivor
	if !survivor.isServing() || !survivor.isAvailable() || survivor.history() != recovered {
		return
	}
	for _, h := range old.serving() {
		startedLater := h.service.startedAt > survivor.service.startedAt+5*time.Second
		wasInReach := w.canCommunicate(h, survivor) && !w.wasCutSince(h.service.startedAt)
		if !startedLater || !wasInReach || recovered.mayHaveHadQuorum(h) {
			return
		}
	}
	w.failAndContinuef(plan.SecondCluster, "%v have returned after the recovery of %v, can reach it, and accept writes%s",
		old.serving(), survivor, while(old.whyUnawareOf(survivor)))
}

// whyUnawareOf returns the known reason why returned members have not yet heard of a recovery, or "".
func (h *history) whyUnawareOf(survivor *host) string {
	const contactTime = 5 * time.Second // The survivor contacts them every 2 s.
	isOverdue := func(s *host) bool { return h.world.now()-s.service.startedAt >= contactTime }
	haveJustStarted := len(h.serving()) > 0 && !slices.ContainsFunc(h.serving(), isOverdue)
	if !h.hasAddressOf(survivor) && haveJustStarted {
		return plan.SurvivorHasMoved
	}
	return ""
}

// wasCutSince reports whether any fault has interrupted the network since a time.
func (w *world) wasCutSince(since time.Duration) bool {
	preventDials := []plan.Action{plan.NoNewConnections, plan.DNSOutage, plan.LateNetwork}
	return slices.ContainsFunc(w.result.Executed, func(step plan.Step) bool {
		isCut := step.Action.Interrupts() || slices.Contains(preventDials, step.Action)
		return isCut && w.readyAt+step.At+step.Duration > since
	})
}

// checkEnd runs when the cluster is whole again. kept is the history that it has.
func (w *world) checkEnd(kept *history) {
	for _, h := range w.histories.all {
		h.keys.checkReads()
	}
	for _, v := range kept.intactVoters() {
		expected := slices.Clone(kept.ledger)
		var keys map[string]bool
		if !await(writeLimit, func() bool { keys = v.ledgerKeys(false); return keys != nil }) {
			w.failf(plan.NotRepaired, "%v serves no linearizable read", v)
		}
		if missing := missingFrom(keys, expected); len(missing) > 0 {
			w.failf(plan.WriteLost, "%v lacks %d of %d acknowledged writes, such as %s",
				v, len(missing), len(expected), missing[0])
		}
		for _, other := range w.histories.all {
			if other != kept && w.mayBlameMechanisms() && len(missingFrom(keys, other.ledger)) > 0 {
				w.harm(plan.WritesLost)
			}
		}
	}
}

func missingFrom(keys map[string]bool, expected []string) []string {
	return filter(expected, func(key string) bool { return !keys[key] })
}

// mayBlameMechanisms reports whether a lost quorum or lost writes can be the fault of a mechanism. A
// replay is no control for a disaster or a hasty recovery: those choose their hosts by the membership
// that the mechanism has changed, so the same hosts are a smaller fault in the replay.
func (w *world) mayBlameMechanisms() bool {
	return !w.operator.hasRecoveredEarly && w.result.Counts[string(plan.Disaster)] == 0
}
